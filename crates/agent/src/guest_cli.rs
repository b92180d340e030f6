//! `maxwell guest` for images without Python.
//!
//! It mirrors `maxwell.cli.commands.guest_results`, and `tests/vm/test_guest_cli.py` compares the
//! two.

mod api;
mod arguments;
mod help;
mod json;
mod report;
mod text;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::process::ExitCode;

use api::ApiError;
use arguments::Arguments;
use json::Json;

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
    help: &'static str,
    /// The options that take a value.
    options: &'static [&'static str],
    positional_max: usize,
    call: fn(&Arguments) -> Result<Json, Error>,
    render: fn(&Json) -> Vec<u8>,
}

#[rustfmt::skip]
const SUBCOMMANDS: [Subcommand; 8] = [
    Subcommand { name: "believe", help: help::BELIEVE, options: &["--reward"],
        positional_max: usize::MAX, call: believe, render: text::nothing },
    Subcommand { name: "bid", help: help::BID, options: &["--urgency"],
        positional_max: 1, call: bid, render: text::nothing },
    Subcommand { name: "deliver", help: help::DELIVER, options: &[],
        positional_max: 1, call: deliver, render: text::payment },
    Subcommand { name: "infer", help: help::INFER, options: &["--model", "--tier"],
        positional_max: 1, call: infer, render: text::output },
    Subcommand { name: "observe", help: help::OBSERVE, options: &["--reward"],
        positional_max: 0, call: observe, render: text::symbols },
    Subcommand { name: "order", help: help::ORDER, options: &["--reward"],
        positional_max: 0, call: order, render: text::order },
    Subcommand { name: "report", help: help::REPORT, options: &[],
        positional_max: usize::MAX, call: report::report, render: text::nothing },
    Subcommand { name: "status", help: help::STATUS, options: &[],
        positional_max: 0, call: status, render: text::status },
];

/// Runs `maxwell` with the arguments that follow the program's name.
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
        let _ = io::stderr().write_all(help::GUEST.as_bytes());
        return Ok(EXIT_USAGE);
    }
    let group = Arguments::parse_group(args)?;
    if group.wants_help {
        return Ok(print(help::GUEST.as_bytes()));
    }
    let Some((name, args)) = group.positional.split_first() else {
        return usage("missing command");
    };
    let Some(subcommand) = SUBCOMMANDS.iter().find(|subcommand| name == subcommand.name) else {
        let names = SUBCOMMANDS.map(|subcommand| subcommand.name);
        return Err(arguments::unknown("command", &name.to_string_lossy(), &names));
    };
    let arguments = Arguments::parse(args, subcommand.options)?;
    if arguments.wants_help {
        return Ok(print(subcommand.help.as_bytes()));
    }
    arguments.check_count(subcommand.positional_max)?;
    match (subcommand.call)(&arguments) {
        Ok(response) if arguments.as_json => Ok(print(format!("{response}\n").as_bytes())),
        Ok(response) => Ok(print(&(subcommand.render)(&response))),
        Err(Error::Api(error)) if arguments.as_json => {
            let (code, message) = (error.code.as_str().into(), error.message.as_str().into());
            let details = Json::object([("code", code), ("message", message)]);
            print(format!("{}\n", Json::object([("error", details)])).as_bytes());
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
            let _ = writeln!(io::stderr(), "error: cannot write output: {}", text::reason(&error));
            1
        }
    }
}

fn status(_: &Arguments) -> Result<Json, Error> {
    Ok(api::request("status", None)?)
}

fn bid(arguments: &Arguments) -> Result<Json, Error> {
    let urgency = arguments.option("--urgency");
    let urgency = urgency.map(|text| arguments::number(text, "--urgency", "float")).transpose()?;
    let price = arguments.positional.first();
    let price = price.map(|text| arguments::number(text, "[PRICE]", "float range")).transpose()?;
    let bid_ppm = match (price, urgency) {
        (Some(price), _) if f64::clamp(price, 0.0, PRICE_MAX) != price && !price.is_nan() => {
            let (price, max) = (json::float_text(price), json::float_text(PRICE_MAX));
            return usage(format!(
                "invalid value for '[PRICE]': {price} is not in the range 0<=x<={max}"
            ));
        }
        (Some(price), None) if !price.is_nan() => {
            Json::Integer(format!("{:.0}", price.abs() * 1e6))
        }
        (None, Some(_)) => Json::Null,
        _ => return usage("give either a PRICE or --urgency"),
    };
    let urgency = urgency.map_or(Json::Null, Json::Float);
    Ok(api::request("bid", Some(&Json::object([("bid_ppm", bid_ppm), ("urgency", urgency)])))?)
}

fn believe(arguments: &Arguments) -> Result<Json, Error> {
    if arguments.positional.is_empty() {
        return usage("missing argument 'PROBABILITY...'");
    }
    let parse = |text: &OsString| arguments::number(text, "PROBABILITY...", "float");
    let values = arguments.positional.iter().map(|text| parse(text).map(Json::Float));
    let values = Json::Array(values.collect::<Result<_, _>>()?);
    let body = Json::object([("reward", reward(arguments)), ("probabilities", values)]);
    Ok(api::request("believe", Some(&body))?)
}

fn observe(arguments: &Arguments) -> Result<Json, Error> {
    Ok(api::request("observe", Some(&Json::object([("reward", reward(arguments))])))?)
}

fn order(arguments: &Arguments) -> Result<Json, Error> {
    let response = api::request("order", Some(&Json::object([("reward", reward(arguments))])))?;
    Ok(api::unpack(response, "input")?)
}

fn infer(arguments: &Arguments) -> Result<Json, Error> {
    let tier = arguments.option("--tier");
    let tier = tier.map(|text| arguments::number::<i64>(text, "--tier", "integer")).transpose()?;
    let job = match read_json(arguments)? {
        job @ Json::Object(_) => job,
        input => Json::object([("input", input)]),
    };
    let model = arguments.option("--model").filter(|name| !name.is_empty());
    let model = model.map_or_else(|| job["model"].clone(), |name| (*name.to_string_lossy()).into());
    if model == Json::Null || model == "".into() || !matches!(job["input"], Json::Array(_)) {
        return usage("expected an order, or --model and an array of integers");
    }
    let body = Json::object([
        ("model", model),
        ("input", api::pack(&job["input"], 2)?),
        ("tier", tier.map(Json::from).or_else(|| job.get("tier").cloned()).unwrap_or(0.into())),
        ("order", job["order"].clone()),
    ]);
    Ok(api::unpack(api::request("infer", Some(&body))?, "output")?)
}

fn deliver(arguments: &Arguments) -> Result<Json, Error> {
    let mut result = read_json(arguments)?;
    if !matches!(result.get("accumulators").unwrap_or(&result["output"]), Json::Array(_)) {
        return usage("expected the output of `maxwell guest infer --json`");
    }
    for (key, width) in [("output", 2), ("accumulators", 8)] {
        if let Some(values) = result.get_mut(key) {
            *values = api::pack(values, width)?;
        }
    }
    Ok(api::unpack(api::request("deliver", Some(&result))?, "output")?)
}

fn reward(arguments: &Arguments) -> Json {
    arguments.option("--reward").map_or(Json::Null, |name| (*name.to_string_lossy()).into())
}

/// Parses the FILE argument, or standard input.
fn read_json(arguments: &Arguments) -> Result<Json, Error> {
    let path = arguments.positional.first().map_or("-".as_ref(), OsString::as_os_str);
    let mut content = Vec::new();
    let result = if path == "-" {
        io::stdin().read_to_end(&mut content)
    } else {
        File::open(path).and_then(|mut file| file.read_to_end(&mut content))
    };
    if let Err(error) = result {
        let (path, reason) = (path.display(), text::reason(&error));
        return usage(format!("invalid value for '[FILE]': '{path}': {reason}"));
    }
    Json::parse(&content).or_else(|problem| usage(format!("invalid JSON input: {problem}")))
}
