//! The help texts, as click prints them for the Python implementation.

pub(super) const GUEST: &str = "\
Usage: maxwell guest [OPTIONS] COMMAND [ARGS]...

  Read the budget, bid and earn rewards from inside a running command.

  See `maxwell docs guest-api`.

Options:
  -q, --quiet    Print only data, warnings and errors.
  -v, --verbose  Log to standard error; use -vv for debug logs.
  --no-progress  Hide progress output.
  --debug        Show the traceback of an error.
  -h, --help     Show this message and exit.

Commands:
  believe  Predict the next chunk of a stream, with one PROBABILITY per...
  bid      Set a fixed bid of PRICE credits per microjoule, or an urgency.
  deliver  Submit an order's result for payment.
  infer    Run a model and print its output.
  observe  Print the next chunk of a stream and score the prediction.
  order    Take a paid inference order.
  report   Report results to earn a reward.
  status   Show the energy and dollars spent and remaining, and the...
";

pub(super) const BELIEVE: &str = "\
Usage: maxwell guest believe [OPTIONS] PROBABILITY...

  Predict the next chunk of a stream, with one PROBABILITY per symbol of its
  alphabet.

Options:
  --reward NAME  The reward to use; defaults to the first suitable one.
  --json         Print as JSON.
  -q, --quiet    Print only data, warnings and errors.
  -v, --verbose  Log to standard error; use -vv for debug logs.
  --no-progress  Hide progress output.
  --debug        Show the traceback of an error.
  -h, --help     Show this message and exit.
";

pub(super) const BID: &str = "\
Usage: maxwell guest bid [OPTIONS] [PRICE]

  Set a fixed bid of PRICE credits per microjoule, or an urgency.

Options:
  --urgency FLOAT  Bid automatically, with an urgency from 0 to 1.
  --json           Print as JSON.
  -q, --quiet      Print only data, warnings and errors.
  -v, --verbose    Log to standard error; use -vv for debug logs.
  --no-progress    Hide progress output.
  --debug          Show the traceback of an error.
  -h, --help       Show this message and exit.
";

pub(super) const DELIVER: &str = "\
Usage: maxwell guest deliver [OPTIONS] [FILE]

  Submit an order's result for payment.

  FILE, or standard input, holds the output of `maxwell guest infer --json`.
  At tier 1, it holds a JSON object with `order` and `accumulators`.

Options:
  --json         Print as JSON.
  -q, --quiet    Print only data, warnings and errors.
  -v, --verbose  Log to standard error; use -vv for debug logs.
  --no-progress  Hide progress output.
  --debug        Show the traceback of an error.
  -h, --help     Show this message and exit.
";

pub(super) const INFER: &str = "\
Usage: maxwell guest infer [OPTIONS] [FILE]

  Run a model and print its output.

  FILE, or standard input, holds a flat JSON array of 16-bit integers, or the
  output of `maxwell guest order --json`.

Options:
  --model NAME    The model's name or digest.
  --tier INTEGER  The verification tier: 0, or 3 or 4 for a proof.
  --json          Print as JSON.
  -q, --quiet     Print only data, warnings and errors.
  -v, --verbose   Log to standard error; use -vv for debug logs.
  --no-progress   Hide progress output.
  --debug         Show the traceback of an error.
  -h, --help      Show this message and exit.
";

pub(super) const OBSERVE: &str = "\
Usage: maxwell guest observe [OPTIONS]

  Print the next chunk of a stream and score the prediction. Prints nothing at
  the end.

Options:
  --reward NAME  The reward to use; defaults to the first suitable one.
  --json         Print as JSON.
  -q, --quiet    Print only data, warnings and errors.
  -v, --verbose  Log to standard error; use -vv for debug logs.
  --no-progress  Hide progress output.
  --debug        Show the traceback of an error.
  -h, --help     Show this message and exit.
";

pub(super) const ORDER: &str = "\
Usage: maxwell guest order [OPTIONS]

  Take a paid inference order.

  Examples:
    maxwell guest order --json | maxwell guest infer --json | maxwell guest deliver

Options:
  --reward NAME  The reward to use; defaults to the first suitable one.
  --json         Print as JSON.
  -q, --quiet    Print only data, warnings and errors.
  -v, --verbose  Log to standard error; use -vv for debug logs.
  --no-progress  Hide progress output.
  --debug        Show the traceback of an error.
  -h, --help     Show this message and exit.
";

pub(super) const REPORT: &str = "\
Usage: maxwell guest report [OPTIONS] [LINE]...

  Report results to earn a reward.

  Each LINE is one result. Without arguments, reads results from standard
  input. For a predicate reward, a result is a number and the probability that
  it satisfies the predicate.

  Examples:
    maxwell guest report 2000000000003
    maxwell guest report '1000033 0.9'
    python search.py | maxwell guest report

Options:
  --json         Print as JSON.
  -q, --quiet    Print only data, warnings and errors.
  -v, --verbose  Log to standard error; use -vv for debug logs.
  --no-progress  Hide progress output.
  --debug        Show the traceback of an error.
  -h, --help     Show this message and exit.
";

pub(super) const STATUS: &str = "\
Usage: maxwell guest status [OPTIONS]

  Show the energy and dollars spent and remaining, and the current price.

Options:
  --json         Print as JSON.
  -q, --quiet    Print only data, warnings and errors.
  -v, --verbose  Log to standard error; use -vv for debug logs.
  --no-progress  Hide progress output.
  --debug        Show the traceback of an error.
  -h, --help     Show this message and exit.
";
