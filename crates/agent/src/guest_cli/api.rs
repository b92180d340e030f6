//! A client for the guest API, like the Python module `maxwell_guest`.

use std::env;
use std::ffi::OsString;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

const VARIABLE: &str = "MAXWELL_GUEST_API";

pub(super) struct ApiError {
    pub(super) code: String,
    pub(super) message: String,
    /// Whether the request was sent but got no response, so that a retry is not safe.
    pub(super) is_outcome_unknown: bool,
}

impl ApiError {
    fn new(code: &str, message: impl Into<String>) -> Self {
        Self { code: code.into(), message: message.into(), is_outcome_unknown: false }
    }
}

pub(super) struct Response {
    pub(super) value: Value,
    /// The output of `--json`, which ends with a newline.
    pub(super) text: Vec<u8>,
}

impl Response {
    /// Replaces a base64 field with its 16-bit integers.
    pub(super) fn unpack(mut self, key: &str) -> Result<Self, ApiError> {
        let Some(field) = self.value.get_mut(key) else { return Ok(self) };
        let bytes = STANDARD.decode(field.as_str().unwrap_or_default()).map_err(|error| {
            ApiError::new("unavailable", format!("the guest API sent an invalid tensor: {error}"))
        })?;
        *field = bytes.as_chunks().0.iter().map(|pair| i16::from_le_bytes(*pair)).collect();
        Ok(self.value.into())
    }
}

impl From<Value> for Response {
    fn from(value: Value) -> Self {
        Self { text: format!("{value}\n").into(), value }
    }
}

pub(super) fn socket_path() -> Option<OsString> {
    env::var_os(VARIABLE).filter(|path| !path.is_empty())
}

/// Calls an endpoint with POST if there is a body, and otherwise with GET.
pub(super) fn request(endpoint: &str, body: Option<&Value>) -> Result<Response, ApiError> {
    let path = socket_path();
    let path =
        path.ok_or_else(|| ApiError::new("unavailable", format!("{VARIABLE} is not set")))?;
    let method = if body.is_some() { "POST" } else { "GET" };
    let content = body.map(Value::to_string).unwrap_or_default();
    let length = content.len();
    let message = format!(
        "{method} /v1/{endpoint} HTTP/1.1\r\nHost: maxwell\r\nContent-Length: {length}\r\n\r\n\
         {content}"
    );
    let response = UnixStream::connect(path).and_then(|server| exchange(&server, &message));
    let response = response.map_err(|error| {
        ApiError::new("unavailable", format!("cannot reach the guest API: {error}"))
    })?;
    let head_bytes = response.windows(4).position(|window| window == b"\r\n\r\n");
    let text = head_bytes.map(|end| response[end + 4..].to_vec()).unwrap_or_default();
    let Ok(value) = serde_json::from_slice::<Value>(&text) else {
        let closed = ApiError::new("unavailable", "the guest API closed the connection");
        return Err(ApiError { is_outcome_unknown: true, ..closed });
    };
    let Some(error) = value.get("error") else { return Ok(Response { value, text }) };
    let field = |key| error[key].as_str().unwrap_or_default();
    Err(ApiError::new(field("code"), field("message")))
}

/// Sends a request and reads until the server closes the connection.
fn exchange(mut server: &UnixStream, message: &str) -> io::Result<Vec<u8>> {
    // The server may respond with an error and disconnect before it has read the request.
    let allow_disconnect = |error: io::Error| match error.kind() {
        ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => Ok(()),
        _ => Err(error),
    };
    let mut response = Vec::new();
    server.write_all(message.as_bytes()).or_else(allow_disconnect)?;
    server.read_to_end(&mut response).map(drop).or_else(allow_disconnect)?;
    Ok(response)
}

/// Encodes an array as base64 of little-endian signed integers of `width` bytes.
pub(super) fn pack(values: &Value, width: usize) -> Result<Value, ApiError> {
    let invalid = |value: &Value| {
        let message = format!("invalid tensor value: {value} is not a {}-bit integer", 8 * width);
        ApiError::new("invalid_request", message)
    };
    let Value::Array(values) = values else { return Err(invalid(values)) };
    let fits = |number: &i64| matches!(number >> (8 * width - 1), 0 | -1);
    let mut bytes = Vec::with_capacity(values.len() * width);
    for value in values {
        // serde_json reads `-0`, which jq can print, as a float.
        let number = value.as_i64().or((value == 0.0).then_some(0));
        let number = number.filter(fits).ok_or_else(|| invalid(value))?;
        bytes.extend_from_slice(&number.to_le_bytes()[..width]);
    }
    Ok(Value::String(STANDARD.encode(bytes)))
}
