"""HTTP broker that performs Wasm workloads' `maxwell.request` calls if an allowlist permits."""
