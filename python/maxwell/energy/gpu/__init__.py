"""Lists NVIDIA GPUs and measures their energy. Only a worker process calls the driver."""
