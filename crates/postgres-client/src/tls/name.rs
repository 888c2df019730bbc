//! Checks that a server's certificate was issued for the host, as `sslmode=verify-full` requires.
//!
//! The check follows libpq's rules (PostgreSQL manual, "Client Verification of Server
//! Certificates"). OpenSSL's own check would not do, because it never looks for an IP address in
//! the common name.

use std::fmt;
use std::net::IpAddr;

use openssl::nid::Nid;
use openssl::x509::{GeneralNameRef, X509Ref};

/// The host names and IP addresses in a certificate against which a host is checked.
#[derive(Debug, Default)]
pub(super) struct CertificateNames {
    names: Vec<String>,
    addresses: Vec<IpAddr>,
}

impl CertificateNames {
    /// Collects the subject alternative names. The common name is added only if no alternative name
    /// is of the same kind as `host`, which is either an IP address or a DNS name.
    pub(super) fn of(certificate: &X509Ref, host: &str) -> Self {
        let alternatives = certificate.subject_alt_names();
        let alternatives = || alternatives.iter().flat_map(|names| names.iter());
        let mut names: Vec<_> =
            alternatives().filter_map(GeneralNameRef::dnsname).map(str::to_owned).collect();
        let addresses: Vec<_> = alternatives().filter_map(ip_address).collect();

        let has_same_kind = match super::is_ip_address(host) {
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

    pub(super) fn match_host(&self, host: &str) -> bool {
        host.parse().is_ok_and(|address| self.addresses.contains(&address))
            || self.names.iter().any(|name| matches(name, host))
    }
}

/// Shows the first name, and how many more there are.
impl fmt::Display for CertificateNames {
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

/// Returns whether a certificate's `name` matches `host`. A leading `*` stands for exactly one
/// whole label.
fn matches(name: &str, host: &str) -> bool {
    let without_trailing_dot = host.strip_suffix('.').unwrap_or(host);
    match (name.strip_prefix("*."), without_trailing_dot.split_once('.')) {
        (Some(domain), Some((label, rest))) => {
            !label.is_empty() && !domain.is_empty() && domain.eq_ignore_ascii_case(rest)
        }
        _ => name.eq_ignore_ascii_case(host) || name.eq_ignore_ascii_case(without_trailing_dot),
    }
}

/// Returns whether an alternative name may be a DNS name. `dnsname()` cannot decide that, because
/// it also returns `None` for a DNS name that is not UTF-8. An entry therefore counts as a DNS name
/// unless it is known to be of another kind.
fn may_be_host_name(name: &GeneralNameRef) -> bool {
    name.ipaddress().is_none()
        && name.email().is_none()
        && name.uri().is_none()
        && name.directory_name().is_none()
}

fn ip_address(name: &GeneralNameRef) -> Option<IpAddr> {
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
