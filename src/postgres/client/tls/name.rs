//! Whether a certificate is for a host, by libpq's rules (PostgreSQL manual, "Client Verification of Server
//! Certificates"). OpenSSL's own check never looks for an address in the common name.

use std::fmt;
use std::net::IpAddr;

use openssl::nid::Nid;
use openssl::x509::{GeneralNameRef, X509Ref};

/// What a certificate offers to one host.
#[derive(Debug, Default)]
pub(super) struct Names {
    names: Vec<String>,
    addresses: Vec<IpAddr>,
}

impl Names {
    /// The alternative names, and the common name unless one of those is of the same kind as `host`.
    pub(super) fn of(certificate: &X509Ref, host: &str) -> Self {
        let alternatives = certificate.subject_alt_names();
        let alternatives = || alternatives.iter().flat_map(|names| names.iter());
        let mut names: Vec<_> =
            alternatives().filter_map(GeneralNameRef::dnsname).map(str::to_owned).collect();
        let addresses: Vec<_> = alternatives().filter_map(address).collect();
        let has_same_kind = match super::is_address(host) {
            true => !addresses.is_empty(),
            false => alternatives().any(may_be_host_name),
        };
        if !has_same_kind {
            let common = certificate.subject_name().entries_by_nid(Nid::COMMONNAME).next();
            names.extend(common.map(|it| String::from_utf8_lossy(it.data().as_slice()).into()));
        }
        names.dedup();
        Self { names, addresses }
    }

    pub(super) fn include(&self, host: &str) -> bool {
        host.parse().is_ok_and(|address| self.addresses.contains(&address))
            || self.names.iter().any(|name| matches(name, host))
    }
}

/// The first name, and how many follow.
impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.names.iter().map(|name| name.escape_debug().to_string());
        let mut all = names.chain(self.addresses.iter().map(IpAddr::to_string));
        match (all.next(), all.count()) {
            (None, _) => f.write_str("no name"),
            (Some(first), 0) => write!(f, "`{first}`"),
            (Some(first), more) => write!(f, "`{first}` and {more} more"),
        }
    }
}

/// A `*` stands for the whole first label.
fn matches(name: &str, host: &str) -> bool {
    let absolute = host.strip_suffix('.').unwrap_or(host);
    match (name.strip_prefix("*."), absolute.split_once('.')) {
        (Some(domain), Some((label, rest))) => {
            !label.is_empty() && !domain.is_empty() && domain.eq_ignore_ascii_case(rest)
        }
        _ => name.eq_ignore_ascii_case(host) || name.eq_ignore_ascii_case(absolute),
    }
}

/// The `openssl` crate hides a host name that is not UTF-8, so an entry of unknown kind counts as one.
fn may_be_host_name(name: &GeneralNameRef) -> bool {
    name.ipaddress().is_none()
        && name.email().is_none()
        && name.uri().is_none()
        && name.directory_name().is_none()
}

fn address(name: &GeneralNameRef) -> Option<IpAddr> {
    let bytes = name.ipaddress()?;
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_one_whole_label() {
        for host in ["db.example.com", "DB.Example.com", "db.example.com."] {
            assert!(matches("*.example.com", host) && matches("db.example.com", host), "{host}");
        }
        for host in ["example.com", ".example.com", "a.db.example.com", "db.example.com.org"] {
            assert!(!matches("*.example.com", host), "{host}");
        }
        for name in ["*", "*.", "d*.example.com", "db.*.com", "db.example.com\0.org", ""] {
            assert!(!matches(name, "db.example.com"), "{name}");
        }
    }
}
