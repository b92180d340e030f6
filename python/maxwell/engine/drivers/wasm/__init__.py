"""The driver for WebAssembly modules: compilation, code cache, directories and stdio."""
