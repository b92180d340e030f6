//! `maxwell guest report`, which submits each result at most once.

use std::env;
use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;

use serde_json::{Value, json};

use super::Error;
use super::api::{self, ApiError, Response};
use super::arguments::Arguments;

/// The line limit plus one byte, so that the node can detect oversized lines.
const SENT_BYTES_MAX: usize = 4_097;
/// Ten results of the maximum length fit in one request, even if every byte must be escaped.
const RESULTS_PER_REQUEST: usize = 10;
const SHORT_RESULTS_PER_REQUEST: usize = 256;
const SHORT_RESULT_CHARS: usize = 64;

pub(super) fn report(arguments: &Arguments) -> Result<Response, Error> {
    let mut reporter = Reporter { datagrams: env::var_os("MAXWELL_GUEST"), ..Reporter::default() };
    if reporter.datagrams.is_none() && api::socket_path().is_none() {
        return Err(Error::Failed {
            message: "cannot report results: MAXWELL_GUEST is not set".into(),
            hint: "report from a command that has `rewards = [...]` in its fleet file, or that \
                   was submitted with --reward",
        });
    }
    if arguments.positional.is_empty() {
        reporter.submit_standard_input()?;
    } else {
        reporter.submit(arguments.positional.iter().map(|line| line.as_bytes()))?;
    }
    let Reporter { submitted, earned_credits, claims, .. } = reporter;
    Ok(json!({"submitted": submitted, "earned_credits": earned_credits, "claims": claims}).into())
}

#[derive(Default)]
struct Reporter {
    datagrams: Option<OsString>,
    submitted: usize,
    earned_credits: i64,
    claims: Vec<Value>,
}

impl Reporter {
    /// Submits lines as soon as they are complete.
    fn submit_standard_input(&mut self) -> Result<(), Error> {
        let mut buffer = vec![0; 1 << 16];
        let mut pending = Vec::new();
        loop {
            let count = io::stdin().read(&mut buffer).map_err(|error| Error::Failed {
                message: format!("cannot read standard input: {error}"),
                hint: "pass the results as arguments or through a pipe",
            })?;
            if count == 0 {
                return self.submit(Some(&pending[..]).into_iter().filter(|line| !line.is_empty()));
            }
            pending.extend_from_slice(&buffer[..count]);
            if let Some(end) = pending.iter().rposition(|byte| *byte == b'\n') {
                self.submit(pending[..end].split(|byte| *byte == b'\n'))?;
                pending.drain(..=end);
            }
            pending.truncate(SENT_BYTES_MAX + 1);
        }
    }

    fn submit<'a>(&mut self, lines: impl Iterator<Item = &'a [u8]>) -> Result<(), Error> {
        let lines: Vec<_> = lines.map(|line| truncate(strip_line_ending(line))).collect();
        let before = self.submitted;
        let Err(error) = self.request(&lines) else { return Ok(()) };
        match &self.datagrams {
            // A pipeline that outlasts its sponsor's escrow has not failed.
            _ if error.code == "reward_closed" => {}
            // Under a nested `maxwell run`, the rewards belong to the outer command.
            Some(path) if !error.is_outcome_unknown => {
                let remaining = lines.get(self.submitted - before..).unwrap_or_default();
                send_datagrams(path, remaining).map_err(|error| Error::Failed {
                    message: format!("failed to send results to the node: {error}"),
                    hint: "report results before the submitted command exits",
                })?;
                self.submitted = before + lines.len();
            }
            _ => return Err(error.into()),
        }
        Ok(())
    }

    fn request(&mut self, lines: &[&[u8]]) -> Result<(), ApiError> {
        // Replacement characters can make a line longer.
        let decode = |line: &&[u8]| {
            String::from_utf8_lossy(truncate(String::from_utf8_lossy(line).as_bytes())).into_owned()
        };
        let results: Vec<_> = lines.iter().map(decode).collect();
        let is_short = results.iter().all(|result| result.chars().count() <= SHORT_RESULT_CHARS);
        let size = if is_short { SHORT_RESULTS_PER_REQUEST } else { RESULTS_PER_REQUEST };
        for batch in results.chunks(size) {
            let response = api::request("report", Some(&json!({"results": batch})))?.value;
            let count = |key| response[key].as_i64().unwrap_or(0);
            self.submitted += usize::try_from(count("submitted")).unwrap_or(0);
            self.earned_credits = self.earned_credits.saturating_add(count("earned_credits"));
            self.claims.extend(response["claims"].as_array().into_iter().flatten().cloned());
        }
        Ok(())
    }
}

fn send_datagrams(path: &OsString, lines: &[&[u8]]) -> io::Result<()> {
    let node = UnixDatagram::unbound()?;
    node.connect(path)?;
    lines.iter().try_for_each(|line| node.send(line).map(drop))
}

fn strip_line_ending(mut line: &[u8]) -> &[u8] {
    while let [rest @ .., b'\r' | b'\n'] = line {
        line = rest;
    }
    line
}

fn truncate(line: &[u8]) -> &[u8] {
    &line[..line.len().min(SENT_BYTES_MAX)]
}
