//! Parses a request to the proxy.

pub(super) struct Request {
    /// A lower-case name, or an address without brackets.
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) is_tunnel: bool,
    /// The first bytes to send to the server.
    pub(super) data: Vec<u8>,
}

impl Request {
    /// Returns `None` for a malformed request, which the host explains to its client.
    pub(super) fn parse(received: &[u8]) -> Option<Self> {
        let (head, body) = split_head(received)?;
        let mut lines = head.split_inclusive(|&byte| byte == b'\n');
        let mut words = str::from_utf8(lines.next()?).ok()?.split_ascii_whitespace();
        let (method, target, version) = (words.next()?, words.next()?, words.next()?);
        if method == "CONNECT" {
            let (host, port) = split_authority(target, 443)?;
            return Some(Self { host, port, is_tunnel: true, data: body.into() });
        }
        let url = target.strip_prefix("http://")?;
        let (authority, path) = url.split_at(url.find(['/', '?']).unwrap_or(url.len()));
        let (host, port) = split_authority(authority.rsplit('@').next()?, 80)?;
        let path = path.strip_prefix('/').unwrap_or(path);
        let mut data = format!("{method} /{path} {version}\r\n").into_bytes();
        // The connection is tied to one server, so the client must not reuse it for another.
        let mut connection = "close";
        for line in lines {
            let field = line.to_ascii_lowercase();
            if field.starts_with(b"upgrade: websocket") {
                connection = "Upgrade";
            }
            if !field.starts_with(b"connection:") && !field.starts_with(b"proxy-connection:") {
                data.extend(line);
            }
        }
        data.extend(format!("Connection: {connection}\r\n\r\n").as_bytes());
        data.extend(body);
        Some(Self { host, port, is_tunnel: false, data })
    }
}

/// Returns the lines before the first empty one, and the bytes after it.
pub(super) fn split_head(received: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = received.windows(4).position(|bytes| bytes == b"\r\n\r\n")?;
    Some((&received[..end + 2], &received[end + 4..]))
}

fn split_authority(authority: &str, default_port: u16) -> Option<(String, u16)> {
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, port.parse().ok()?),
        _ => (authority, default_port),
    };
    Some((host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase(), port))
}
