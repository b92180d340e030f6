//! Times batches of operations and prints the results.

use std::time::Instant;

use maxwell_kernel::clock::thread_cpu_ns;

/// Time per operation, in ns. Infinite if not measured.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    pub wall: f64,
    pub cpu: f64,
}

impl Cost {
    pub fn worst() -> Self {
        Self { wall: f64::INFINITY, cpu: f64::INFINITY }
    }

    pub fn min(self, other: Self) -> Self {
        Self { wall: self.wall.min(other.wall), cpu: self.cpu.min(other.cpu) }
    }
}

/// How often an operation is repeated.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub batches: u32,
    /// Operations per batch.
    pub operations: u32,
}

/// Returns the time per operation in the fastest batch.
pub fn measure(plan: &Plan, mut operation: impl FnMut()) -> Cost {
    let mut best = Cost::worst();
    for _ in 0..plan.batches {
        let (cpu, wall) = (thread_cpu_ns(), Instant::now());
        for _ in 0..plan.operations {
            operation();
        }
        let wall = wall.elapsed().as_nanos() as f64;
        let cpu = (thread_cpu_ns() - cpu) as f64;
        let operations = f64::from(plan.operations);
        best = best.min(Cost { wall: wall / operations, cpu: cpu / operations });
    }
    best
}

fn number(value: f64) -> String {
    if value.is_finite() { format!("{value:.1}") } else { "null".to_owned() }
}

/// The cost of the closest equivalent operating-system operation.
#[derive(Clone, Copy, Debug)]
pub struct Baseline {
    pub name: &'static str,
    pub cost: Cost,
}

/// Prints one result as JSON, with `what` as its description. `bound` is the optional target, as a
/// multiple of the baseline.
pub fn print(bench: &str, what: &str, cost: Cost, baseline: Option<Baseline>, bound: Option<f64>) {
    let target = bound.zip(baseline).map(|(bound, baseline)| bound * baseline.cost.wall);
    println!(
        "{{\"bench\":\"{bench}\",\"value\":{},\"unit\":\"ns\",\"target\":{},\"peer\":{},\
         \"peer_value\":{},\"ok\":{},\"target_times_peer\":{},\"what\":\"{what}\",\"cpu_value\":{}}}",
        number(cost.wall),
        target.map_or("null".to_owned(), number),
        baseline.map_or("null".to_owned(), |baseline| format!("\"{}\"", baseline.name)),
        baseline.map_or("null".to_owned(), |baseline| number(baseline.cost.wall)),
        target.is_none_or(|target| cost.wall <= target),
        bound.map_or("null".to_owned(), |bound| bound.to_string()),
        number(cost.cpu),
    );
}
