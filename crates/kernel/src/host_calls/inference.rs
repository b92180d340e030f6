//! Inference host calls: `order` fetches an order, `infer` runs a registered model and `deliver`
//! submits a claim for payment.
//!
//! The parent responds as it does to an outbound request. Each call's maximum cost is computed from
//! the model's shapes and debited before the call is forwarded, so the host never does unpaid work.

use wasmtime::{Caller, Linker};

use super::abi::{EACCES, EFAULT, EINVAL, EMSGSIZE, ENOENT, memory, slice};
use super::outbound_requests::{enqueue, wait};
use crate::guest::GuestState;
use crate::inference::{Inference, InferencePolicy, ModelConfig};
use crate::outbound_requests::RequestPayload;
use crate::purse::charge_credits;
use crate::wasi::WasiView;

/// Maximum length of a model name, that of a hexadecimal digest.
const NAME_BYTES_MAX: u64 = 64;

pub(super) fn define(linker: &mut Linker<GuestState>, module: &str) -> wasmtime::Result<()> {
    linker.func_wrap_async(
        module,
        "order",
        |mut caller: Caller<'_, GuestState>, (reward, response_ptr, capacity): (i32, i32, i32)| {
            let submitted = order(&mut caller, reward, (response_ptr, capacity));
            Box::new(finish(caller, submitted, response_ptr, capacity))
        },
    )?;
    linker.func_wrap_async(
        module,
        "infer",
        |mut caller: Caller<'_, GuestState>,
         (name, length, tier, number, ptr, len, response_ptr, capacity): (
            i32,
            i32,
            i32,
            i32,
            i32,
            i32,
            i32,
            i32,
        )| {
            let submitted = infer(
                &mut caller,
                (name, length),
                tier,
                number,
                (ptr, len),
                (response_ptr, capacity),
            );
            Box::new(finish(caller, submitted, response_ptr, capacity))
        },
    )?;
    linker.func_wrap_async(
        module,
        "deliver",
        |mut caller: Caller<'_, GuestState>,
         (number, ptr, len, response_ptr, capacity): (i32, i32, i32, i32, i32)| {
            let submitted = deliver(&mut caller, number, (ptr, len), (response_ptr, capacity));
            Box::new(finish(caller, submitted, response_ptr, capacity))
        },
    )?;
    Ok(())
}

async fn finish(
    caller: Caller<'_, GuestState>,
    submitted: Result<u64, i32>,
    response_ptr: i32,
    capacity: i32,
) -> i32 {
    match submitted {
        Ok(until_ns) => wait(caller, until_ns, response_ptr, capacity).await,
        Err(errno) => -errno,
    }
}

/// Requests an order from one of the process's rewards.
fn order(
    caller: &mut Caller<'_, GuestState>,
    reward: i32,
    response_buffer: (i32, i32),
) -> Result<u64, i32> {
    caller.data_mut().charge(0);
    let policy = policy(caller)?;
    let order = policy.orders.iter().find(|order| order.reward == reward).ok_or(ENOENT)?;
    if u64::from(response_buffer.1.cast_unsigned()) < order.bytes {
        return Err(EMSGSIZE);
    }
    check_buffer(caller, response_buffer)?;
    submit(caller, 0, &policy, |price_ppm| Inference {
        call: "order",
        number: reward,
        tier: 0,
        model: String::new(),
        price_ppm,
        data: Vec::new(),
    })
}

fn infer(
    caller: &mut Caller<'_, GuestState>,
    name: (i32, i32),
    tier: i32,
    number: i32,
    input: (i32, i32),
    response_buffer: (i32, i32),
) -> Result<u64, i32> {
    caller.data_mut().charge(0);
    let policy = policy(caller)?;
    let name = read_bytes(caller, name, NAME_BYTES_MAX)?;
    let matches_name = |model: &&ModelConfig| {
        model.name.as_bytes() == name || model.digest.as_bytes() == name.as_slice()
    };
    let model = policy.models.iter().find(matches_name).ok_or(ENOENT)?;
    let tier_cost = model.tiers.iter().find(|cost| cost.tier == tier).ok_or(EINVAL)?;
    if number < -1 {
        return Err(EINVAL);
    }
    let length = u64::from(input.1.cast_unsigned());
    let batch = length / model.input_bytes.max(1);
    if batch == 0 || length != batch * model.input_bytes {
        return Err(EINVAL);
    }
    if batch > model.batch_max {
        return Err(EMSGSIZE);
    }
    check_buffer(caller, response_buffer)?;
    let data = read_bytes(caller, input, length)?;
    let item_uj = tier_cost.item_uj.saturating_mul(batch);
    submit(caller, tier_cost.fixed_uj.saturating_add(item_uj), &policy, |price_ppm| Inference {
        call: "infer",
        number,
        tier,
        model: model.digest.clone(),
        price_ppm,
        data,
    })
}

/// Submits the result of an order for payment.
fn deliver(
    caller: &mut Caller<'_, GuestState>,
    number: i32,
    data: (i32, i32),
    response_buffer: (i32, i32),
) -> Result<u64, i32> {
    caller.data_mut().charge(0);
    let policy = policy(caller)?;
    if number < 0 {
        return Err(EINVAL);
    }
    check_buffer(caller, response_buffer)?;
    let data = read_bytes(caller, data, policy.deliver_bytes_max)?;
    submit(caller, policy.deliver_uj, &policy, |price_ppm| Inference {
        call: "deliver",
        number,
        tier: 0,
        model: String::new(),
        price_ppm,
        data,
    })
}

fn policy(caller: &Caller<'_, GuestState>) -> Result<std::sync::Arc<InferencePolicy>, i32> {
    caller.data().inference_terms.clone().ok_or(EACCES)
}

/// Copies a guest buffer of at most `max_bytes` bytes and charges for the transfer.
fn read_bytes(
    caller: &mut Caller<'_, GuestState>,
    (ptr, len): (i32, i32),
    max_bytes: u64,
) -> Result<Vec<u8>, i32> {
    let length = u64::from(len.cast_unsigned());
    if length > max_bytes {
        return Err(EMSGSIZE);
    }
    let memory = memory(caller).ok_or(EFAULT)?;
    let data = slice(&memory, caller, ptr, len).ok_or(EFAULT)?.to_vec();
    // The call's base cost was charged on entry.
    caller.data_mut().charge_bytes(length);
    Ok(data)
}

fn check_buffer(caller: &mut Caller<'_, GuestState>, (ptr, len): (i32, i32)) -> Result<(), i32> {
    let memory = memory(caller).ok_or(EFAULT)?;
    slice(&memory, caller, ptr, len).ok_or(EFAULT).map(|_| ())
}

/// Prepays `energy_uj` at the current price and queues the request.
fn submit(
    caller: &mut Caller<'_, GuestState>,
    energy_uj: u64,
    policy: &InferencePolicy,
    build_request: impl FnOnce(u64) -> Inference,
) -> Result<u64, i32> {
    let price_ppm = caller.data().cell.price_ppm();
    let credits = charge_credits(energy_uj, price_ppm);
    enqueue(caller, credits, policy.timeout_ns, RequestPayload::Inference(build_request(price_ppm)))
}
