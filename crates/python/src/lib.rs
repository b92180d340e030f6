//! `maxwell._native`: Python bindings for the kernel, market, gateway and proofs crates. It
//! converts types and errors, and drives the gateway's Python sockets and TLS sessions.
//! Their documentation is in `python/maxwell/_native.pyi`.

mod auction;
mod bpf_maps;
mod errors;
mod freivalds;
mod gateway;
mod grants;
mod guest_benchmark;
mod hidden_input;
mod module_validation;
mod prefix_digest;
mod proofs;
mod provider_reader;
mod scheduler;
mod shared_counters;
mod stream_rounds;
mod transformer;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("KernelError", module.py().get_type::<errors::KernelError>())?;
    module.add("ENGINE_VERSION", maxwell_kernel::wasmtime_config::ENGINE_VERSION)?;
    module.add("PRICE_TABLE_VERSION", maxwell_kernel::fuel_costs::PRICE_TABLE_VERSION)?;
    module.add("HOST_CALL_FUEL", maxwell_kernel::fuel_costs::HOST_CALL_FUEL)?;
    module.add("HOST_BYTE_FUEL", maxwell_kernel::fuel_costs::HOST_BYTE_FUEL)?;
    module.add_class::<module_validation::ModuleInfo>()?;
    module.add_class::<shared_counters::Slot>()?;
    module.add_class::<shared_counters::Slots>()?;
    module.add_class::<bpf_maps::SchedulerMaps>()?;
    module.add("BPF_JOB_SLOTS", maxwell_kernel::bpf_maps::JOB_SLOTS)?;
    module.add_class::<guest_benchmark::Measurement>()?;
    module.add_class::<auction::Auction>()?;
    module.add_class::<grants::Biscuit>()?;
    module.add_class::<gateway::EventTemplate>()?;
    module.add_class::<gateway::TextRelay>()?;
    module.add_class::<provider_reader::TlsReader>()?;
    module.add_class::<provider_reader::SocketReader>()?;
    module.add_class::<stream_rounds::StreamRounds>()?;
    module.add_function(wrap_pyfunction!(gateway::outline_history, module)?)?;
    module.add_function(wrap_pyfunction!(module_validation::inspect, module)?)?;
    module.add_function(wrap_pyfunction!(module_validation::admit, module)?)?;
    module.add_function(wrap_pyfunction!(prefix_digest::digest_prefixes, module)?)?;
    module.add_function(wrap_pyfunction!(scheduler::run_cell, module)?)?;
    module.add_function(wrap_pyfunction!(guest_benchmark::measure, module)?)?;
    module.add_function(wrap_pyfunction!(guest_benchmark::end_at_random, module)?)?;
    module.add("ProofFailure", module.py().get_type::<proofs::ProofFailure>())?;
    module.add_class::<proofs::ProofModel>()?;
    module.add_class::<freivalds::SecretVector>()?;
    module.add_function(wrap_pyfunction!(proofs::proof_verify, module)?)?;
    module.add_function(wrap_pyfunction!(proofs::proof_digest, module)?)?;
    module.add_function(wrap_pyfunction!(proofs::proof_verify_link, module)?)?;
    module.add_function(wrap_pyfunction!(hidden_input::proof_prove_hidden_input, module)?)?;
    module.add_function(wrap_pyfunction!(hidden_input::proof_verify_hidden_input, module)?)?;
    module.add_function(wrap_pyfunction!(hidden_input::proof_commit_input, module)?)?;
    transformer::register(module)
}
