"""Meters the CPU time of model servers on this machine, such as llama.cpp and Ollama."""
