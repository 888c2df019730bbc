//! Parses libpq's TCP keepalive parameters, and applies them to a socket so that a connection
//! notices a dead server.

use std::io;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use socket2::{Socket, TcpKeepalive};

/// The parameters and their defaults, with which a dead peer is noticed after about half a minute
/// instead of after hours.
const DEFAULTS: [(&str, u32); 5] = [
    ("keepalives", 1),
    ("keepalives_idle", 15),
    ("keepalives_interval", 3),
    ("keepalives_count", 5),
    ("tcp_user_timeout", 30_000),
];

/// The value of each parameter, in the order of [`DEFAULTS`]: whether keepalives are on (not 0),
/// the idle time in seconds, the interval in seconds, the number of probes, and the user timeout in
/// milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive([u32; 5]);

impl Keepalive {
    /// Parses the parameters, which `value` looks up by key. As in libpq, 0 selects the default,
    /// except that `keepalives=0` turns keepalives off.
    pub(super) fn parse<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Result<Self, Failure> {
        let mut numbers = DEFAULTS.map(|(_, default_value)| default_value);
        for (number, (key, default_value)) in numbers.iter_mut().zip(DEFAULTS) {
            let Some(text) = value(key) else { continue };
            let given = text.parse().map_err(|_| {
                Failure::configuration(format!("`{key}` must be a non-negative integer"))
            })?;
            *number = if given == 0 && key != "keepalives" { default_value } else { given };
        }
        Ok(Self(numbers))
    }

    /// Returns the key and value of each parameter that differs from its default.
    pub(super) fn non_default_parameters(self) -> impl Iterator<Item = (&'static str, String)> {
        let pairs = self.0.into_iter().zip(DEFAULTS);
        pairs
            .filter(|(number, (_, default_value))| number != default_value)
            .map(|(number, (key, _))| (key, number.to_string()))
    }

    #[cfg_attr(
        not(target_os = "linux"),
        expect(unused_variables, reason = "only Linux has a user timeout")
    )]
    pub fn apply_to(self, socket: &Socket) -> io::Result<()> {
        let [is_on, idle, interval, count, user_timeout] = self.0;
        if is_on != 0 {
            let keepalive = TcpKeepalive::new()
                .with_time(Duration::from_secs(idle.into()))
                .with_interval(Duration::from_secs(interval.into()))
                .with_retries(count);
            socket.set_tcp_keepalive(&keepalive)?;
        }
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(Duration::from_millis(user_timeout.into())))?;
        Ok(())
    }
}
