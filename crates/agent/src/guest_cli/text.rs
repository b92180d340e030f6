//! The output of each subcommand without `--json`.

use std::io;

use super::json::Json;

pub(super) fn nothing(_: &Json) -> Vec<u8> {
    Vec::new()
}

pub(super) fn status(status: &Json) -> Vec<u8> {
    let millions = |key| status[key].as_float() / 1e6;
    let dollars_left = match status["remaining_microusd"] {
        Json::Null => "no limit".into(),
        _ => format!("{:.4} USD remaining", millions("remaining_microusd")),
    };
    let bid = match status["bid_ppm"] {
        Json::Null => "no auction".into(),
        _ => format!("bid {:.2}", millions("bid_ppm")),
    };
    let (spent, remaining) = (joules(&status["spent_uj"]), joules(&status["remaining_uj"]));
    let (dollars, price) = (millions("spent_microusd"), millions("price_ppm"));
    let (earned, bits) = (joules(&status["earned_credits"]), status["bits"].as_float());
    format!(
        "energy   {spent} spent, {remaining} remaining\n\
         dollars  {dollars:.4} USD spent, {dollars_left}\n\
         price    {price:.2} credits/µJ, {bid}\n\
         earned   {earned}, {bits:.1} bits\n"
    )
    .into()
}

pub(super) fn symbols(response: &Json) -> Vec<u8> {
    let symbols = response["symbols"].as_array().iter();
    symbols.filter_map(|symbol| u8::try_from(symbol.as_integer()?).ok()).collect()
}

pub(super) fn order(order: &Json) -> Vec<u8> {
    let (number, batch, tier) = (&order["order"], &order["batch"], &order["tier"]);
    let (price, input) = (joules(&order["price_credits"]), tensor(&order["input"]));
    format!("order {number}: {batch} inputs at tier {tier} for {price}\n{input}\n").into()
}

pub(super) fn output(response: &Json) -> Vec<u8> {
    format!("{}\n", tensor(&response["output"])).into()
}

pub(super) fn payment(response: &Json) -> Vec<u8> {
    format!("earned {}\n", joules(&response["paid_credits"])).into()
}

/// Returns an error's description without its number.
pub(super) fn reason(error: &io::Error) -> String {
    error.to_string().split(" (os error").next().unwrap_or_default().into()
}

fn tensor(values: &Json) -> String {
    values.as_array().iter().map(Json::to_string).collect::<Vec<_>>().join(" ")
}

fn joules(microjoules: &Json) -> String {
    let mut text = format!("{:.3} J", microjoules.as_float() / 1e6);
    let first_digit = usize::from(text.starts_with('-'));
    let mut end = text.find('.').unwrap_or(0);
    while end > first_digit + 3 {
        end -= 3;
        text.insert(end, ',');
    }
    text
}
