//! Configuration and request types for the inference host calls.

use serde::Deserialize;

/// The models and orders available to a process, with their prepayment amounts.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct InferencePolicy {
    /// Models that the process may run.
    pub models: Vec<ModelConfig>,
    /// Rewards that issue inference orders.
    pub orders: Vec<OrderConfig>,
    /// Maximum energy for verifying a claim and its proof, in µJ.
    pub deliver_uj: u64,
    /// Maximum size of a delivery (a claim with its proof, or sums), in bytes.
    pub deliver_bytes_max: u64,
    /// Response timeout, in ns.
    pub timeout_ns: u64,
}

/// Limits and costs of one registered model.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct ModelConfig {
    /// Model name in the fleet file.
    pub name: String,
    /// Model digest, as 64 lower-case hexadecimal digits.
    pub digest: String,
    /// Bytes of one input.
    pub input_bytes: u64,
    /// Maximum number of inputs per call.
    pub batch_max: u64,
    /// Verification tiers that the host supports for this model.
    pub tiers: Vec<TierCost>,
}

/// A reward that issues inference orders.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub struct OrderConfig {
    /// Index in the process's list of rewards.
    pub reward: i32,
    /// Order size, in bytes. Smaller buffers are rejected up front, so a guest cannot cause unpaid
    /// transfers.
    pub bytes: u64,
}

/// Energy prepaid for an inference at one verification tier.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub struct TierCost {
    /// Verification tier: 0 trusts the node, 3 adds a proof, and 4 also hides the weights.
    pub tier: i32,
    /// Fixed energy per call, in µJ.
    pub fixed_uj: u64,
    /// Energy per input, in µJ.
    pub item_uj: u64,
}

/// Arguments of an `order`, `infer` or `deliver` call.
#[derive(Debug)]
pub struct Inference {
    /// `order`, `infer` or `deliver`.
    pub call: &'static str,
    /// Reward index for `order`; otherwise the order number, or -1 for none.
    pub number: i32,
    /// Verification tier for `infer`.
    pub tier: i32,
    /// Digest of the model to be run, or empty.
    pub model: String,
    /// Energy price at the time of the call, in ppm.
    pub price_ppm: u64,
    /// Model input for `infer`, or the payload for `deliver`.
    pub data: Vec<u8>,
}
