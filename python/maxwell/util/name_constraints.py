"""Confines a self-signed certificate to its own names.

Some TLS libraries, such as rustls, let every trusted certificate sign others, even if it is not a
certificate authority. They do honour its name constraints.
"""

from __future__ import annotations

from ipaddress import ip_network

from cryptography import x509


def name_constraints(names: x509.SubjectAlternativeName) -> x509.NameConstraints:
    """Returns constraints that permit `names`, without their subdomains."""
    # A kind of name that is not listed would be unrestricted.
    hosts = names.get_values_for_type(x509.DNSName) or ["localhost"]
    addresses = names.get_values_for_type(x509.IPAddress) or ["127.0.0.1"]
    leaves = [host for host in hosts if not any(other.endswith(f".{host}") for other in hosts)]
    return x509.NameConstraints(
        [*map(x509.DNSName, hosts), *(x509.IPAddress(ip_network(ip)) for ip in addresses)],
        [x509.DNSName(f".{host}") for host in leaves],
    )
