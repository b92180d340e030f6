//! Recognises the guest's own names. `confine/own_names.py` does so for a confined command.

use std::fs;
use std::net::{IpAddr, UdpSocket};

use crate::loopback;

/// Returns the addresses of a lower-case name or an address, if it means the guest itself.
pub(super) fn own_addresses(host: &str, listed: &[IpAddr]) -> Option<Vec<IpAddr>> {
    if let Ok(address) = host.parse::<IpAddr>().map(|address| address.to_canonical()) {
        return (is_own(address) && !listed.contains(&address)).then(|| vec![address]);
    }
    let table = fs::read("/etc/hosts").unwrap_or_default();
    let mut addresses = look_up(&String::from_utf8_lossy(&table), host);
    addresses.retain(|&address| is_own(address));
    if !addresses.is_empty() {
        return Some(addresses);
    }
    let is_hostname = nix::unistd::gethostname().is_ok_and(|name| name.eq_ignore_ascii_case(host));
    let is_localhost = host.rsplit('.').next() == Some("localhost");
    (is_hostname || is_localhost).then(|| loopback::ADDRESSES.into())
}

fn is_own(address: IpAddr) -> bool {
    address.is_loopback() || UdpSocket::bind((address, 0)).is_ok()
}

fn look_up(table: &str, host: &str) -> Vec<IpAddr> {
    let address_in = |line: &str| {
        let mut fields = line.split('#').next()?.split_ascii_whitespace();
        let address = fields.next()?;
        fields.find(|name| name.trim_end_matches('.').eq_ignore_ascii_case(host))?;
        address.parse().ok()
    };
    table.lines().filter_map(address_in).collect()
}
