//! The output of each subcommand without `--json`.

use serde_json::Value;

pub(super) fn nothing(_: &Value) -> Vec<u8> {
    Vec::new()
}

pub(super) fn status(status: &Value) -> Vec<u8> {
    let millions = |key| float(&status[key]) / 1e6;
    let dollars_left = match status["remaining_microusd"] {
        Value::Null => "no limit".into(),
        _ => format!("{:.4} USD remaining", millions("remaining_microusd")),
    };
    let bid = match status["bid_ppm"] {
        Value::Null => "no auction".into(),
        _ => format!("bid {:.2}", millions("bid_ppm")),
    };
    let (spent, remaining) = (joules(&status["spent_uj"]), joules(&status["remaining_uj"]));
    let (dollars, price) = (millions("spent_microusd"), millions("price_ppm"));
    let (earned, bits) = (joules(&status["earned_credits"]), float(&status["bits"]));
    format!(
        "energy   {spent} spent, {remaining} remaining\n\
         dollars  {dollars:.4} USD spent, {dollars_left}\n\
         price    {price:.2} credits/µJ, {bid}\n\
         earned   {earned}, {bits:.1} bits\n"
    )
    .into()
}

pub(super) fn symbols(response: &Value) -> Vec<u8> {
    let symbols = response["symbols"].as_array().into_iter().flatten();
    symbols.filter_map(|symbol| u8::try_from(symbol.as_u64()?).ok()).collect()
}

pub(super) fn order(order: &Value) -> Vec<u8> {
    let (number, batch, tier) = (&order["order"], &order["batch"], &order["tier"]);
    let (price, input) = (joules(&order["price_credits"]), tensor(&order["input"]));
    format!("order {number}: {batch} inputs at tier {tier} for {price}\n{input}\n").into()
}

pub(super) fn output(response: &Value) -> Vec<u8> {
    format!("{}\n", tensor(&response["output"])).into()
}

pub(super) fn payment(response: &Value) -> Vec<u8> {
    format!("earned {}\n", joules(&response["paid_credits"])).into()
}

fn tensor(values: &Value) -> String {
    values.as_array().into_iter().flatten().map(Value::to_string).collect::<Vec<_>>().join(" ")
}

fn joules(microjoules: &Value) -> String {
    format!("{:.3} J", float(microjoules) / 1e6)
}

fn float(value: &Value) -> f64 {
    value.as_f64().unwrap_or_default()
}
