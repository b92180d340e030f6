//! `maxwell guest`, in a VM, in a sandbox and on the host.

mod api;
mod arguments;
mod report;
mod text;

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::process::ExitCode;

use api::{ApiError, Response};
use arguments::{Arguments, number};
use serde_json::{Value, json};

const USAGE: &str = concat!(
    "Usage: maxwell guest COMMAND [ARGS]...\n\n",
    include_str!("../../../python/maxwell/cli/commands/guest_help.txt")
);
const EXIT_USAGE: u8 = 2;
/// 128 + SIGPIPE: the reader closed standard output.
const EXIT_PIPE: u8 = 141;
const PRICE_MAX: f64 = 1e9;

enum Error {
    Usage(String),
    Api(ApiError),
    Failed { message: String, hint: &'static str },
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

fn usage<T>(message: impl Into<String>) -> Result<T, Error> {
    Err(Error::Usage(message.into()))
}

struct Subcommand {
    name: &'static str,
    /// The options that take a value.
    options: &'static [&'static str],
    positional_max: usize,
    call: fn(&Arguments) -> Result<Response, Error>,
    render: fn(&Value) -> Vec<u8>,
}

#[rustfmt::skip]
const SUBCOMMANDS: [Subcommand; 8] = [
    Subcommand { name: "believe", options: &["--reward"],
        positional_max: usize::MAX, call: believe, render: text::nothing },
    Subcommand { name: "bid", options: &["--urgency"],
        positional_max: 1, call: bid, render: text::nothing },
    Subcommand { name: "deliver", options: &[],
        positional_max: 1, call: deliver, render: text::payment },
    Subcommand { name: "infer", options: &["--model", "--tier"],
        positional_max: 1, call: infer, render: text::output },
    Subcommand { name: "observe", options: &["--reward"],
        positional_max: 0, call: observe, render: text::symbols },
    Subcommand { name: "order", options: &["--reward"],
        positional_max: 0, call: order, render: text::order },
    Subcommand { name: "report", options: &[],
        positional_max: usize::MAX, call: report::report, render: text::nothing },
    Subcommand { name: "status", options: &[],
        positional_max: 0, call: status, render: text::status },
];

pub(crate) fn main(args: &[OsString]) -> ExitCode {
    let (message, code, hint, status) = match run(args) {
        Ok(status) => return ExitCode::from(status),
        Err(Error::Usage(message)) => {
            (message, "MX1019", "run `maxwell guest --help` for usage", EXIT_USAGE)
        }
        Err(Error::Failed { message, hint }) => (message, "MX2006", hint, 1),
        Err(Error::Api(ApiError { code, message, .. })) => {
            let hint = match code.as_str() {
                "unavailable" => "run `maxwell guest` inside a command that Maxwell started",
                _ => "see `maxwell docs guest-api`",
            };
            (format!("{message} ({code})"), "MX2006", hint, 1)
        }
    };
    let _ = writeln!(io::stderr(), "error: {message} [{code}]\n\nhint: {hint}");
    ExitCode::from(status)
}

fn run(args: &[OsString]) -> Result<u8, Error> {
    let Some(args) = arguments::after_guest(args) else {
        let _ = writeln!(io::stderr(), "maxwell: error: only `maxwell guest` is available in a VM");
        return Ok(1);
    };
    if args.is_empty() {
        let _ = io::stderr().write_all(USAGE.as_bytes());
        return Ok(EXIT_USAGE);
    }
    let group = Arguments::parse_group(args)?;
    if group.wants_help {
        return Ok(print(USAGE.as_bytes()));
    }
    let Some((name, args)) = group.positional.split_first() else {
        return usage("missing command");
    };
    let Some(subcommand) = SUBCOMMANDS.iter().find(|subcommand| name == subcommand.name) else {
        return usage(format!("unknown command {name:?}"));
    };
    let arguments = Arguments::parse(args, subcommand.options)?;
    if arguments.wants_help {
        return Ok(print(USAGE.as_bytes()));
    }
    if let Some(extra) = arguments.positional.get(subcommand.positional_max) {
        return usage(format!("unexpected argument {extra:?}"));
    }
    match (subcommand.call)(&arguments) {
        Ok(response) if arguments.as_json => Ok(print(&response.text)),
        Ok(response) => Ok(print(&(subcommand.render)(&response.value))),
        Err(Error::Api(error)) if arguments.as_json => {
            let body = json!({"error": {"code": error.code, "message": error.message}});
            print(&Response::from(body).text);
            Err(error.into())
        }
        Err(error) => Err(error),
    }
}

/// Writes to standard output and returns the exit status.
fn print(output: &[u8]) -> u8 {
    match io::stdout().write_all(output).and_then(|()| io::stdout().flush()) {
        Ok(()) => 0,
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => EXIT_PIPE,
        Err(error) => {
            let _ = writeln!(io::stderr(), "error: cannot write output: {error}");
            1
        }
    }
}

fn status(_: &Arguments) -> Result<Response, Error> {
    Ok(api::request("status", None)?)
}

fn bid(arguments: &Arguments) -> Result<Response, Error> {
    let urgency = arguments.option("--urgency").map(number::<f64>).transpose()?;
    let price = arguments.positional.first().map(|text| number::<f64>(text)).transpose()?;
    if price.is_some() == urgency.is_some() {
        return usage("give either a PRICE or --urgency");
    }
    if price.is_some_and(|price| !(0.0..=PRICE_MAX).contains(&price)) {
        return usage(format!("PRICE must be from 0 to {PRICE_MAX}"));
    }
    #[allow(clippy::cast_possible_truncation, reason = "the price is in range")]
    let bid_ppm = price.map(|price| (price * 1e6).round_ties_even() as i64);
    Ok(api::request("bid", Some(&json!({"bid_ppm": bid_ppm, "urgency": urgency})))?)
}

fn believe(arguments: &Arguments) -> Result<Response, Error> {
    if arguments.positional.is_empty() {
        return usage("give one PROBABILITY per symbol");
    }
    let values = arguments.positional.iter().map(|text| number(text));
    let values: Vec<f64> = values.collect::<Result<_, _>>()?;
    let body = json!({"reward": arguments.text("--reward"), "probabilities": values});
    Ok(api::request("believe", Some(&body))?)
}

fn observe(arguments: &Arguments) -> Result<Response, Error> {
    Ok(api::request("observe", Some(&json!({"reward": arguments.text("--reward")})))?)
}

fn order(arguments: &Arguments) -> Result<Response, Error> {
    let response = api::request("order", Some(&json!({"reward": arguments.text("--reward")})))?;
    Ok(response.unpack("input")?)
}

fn infer(arguments: &Arguments) -> Result<Response, Error> {
    let tier = arguments.option("--tier").map(number::<i64>).transpose()?;
    let job = match read_json(arguments)? {
        job @ Value::Object(_) => job,
        input => json!({"input": input}),
    };
    let model = arguments.text("--model").filter(|name| !name.is_empty());
    let model = model.map_or_else(|| job["model"].clone(), Value::from);
    if model.is_null() || model == "" || !job["input"].is_array() {
        return usage("expected an order, or --model and an array of integers");
    }
    let body = json!({
        "model": model,
        "input": api::pack(&job["input"], 2)?,
        "tier": tier.map(Value::from).or_else(|| job.get("tier").cloned()).unwrap_or(0.into()),
        "order": job["order"],
    });
    Ok(api::request("infer", Some(&body))?.unpack("output")?)
}

fn deliver(arguments: &Arguments) -> Result<Response, Error> {
    let mut result = read_json(arguments)?;
    if !result.get("accumulators").unwrap_or(&result["output"]).is_array() {
        return usage("expected the output of `maxwell guest infer --json`");
    }
    for (key, width) in [("output", 2), ("accumulators", 8)] {
        if let Some(values) = result.get_mut(key) {
            *values = api::pack(values, width)?;
        }
    }
    Ok(api::request("deliver", Some(&result))?.unpack("output")?)
}

/// Parses the FILE argument, or standard input.
fn read_json(arguments: &Arguments) -> Result<Value, Error> {
    let content = match arguments.positional.first().filter(|path| *path != "-") {
        Some(path) => fs::read_to_string(path)
            .or_else(|error| usage(format!("cannot read {path:?}: {error}")))?,
        None => io::read_to_string(io::stdin())
            .or_else(|error| usage(format!("cannot read standard input: {error}")))?,
    };
    serde_json::from_str(&content).or_else(|error| usage(format!("invalid JSON input: {error}")))
}
