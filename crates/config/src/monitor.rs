//! Parses the `monitor` section. The monitor periodically queries PostgreSQL over an SQL
//! connection, to report the slot's lag and to forecast when the WAL will reach its limit or fill
//! its disk.

use std::path::PathBuf;
use std::time::Duration;

use super::ConfigError;
use super::field::{EIB, Field, MIB};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MonitorConfig {
    /// How often to check the slot, and whether the publication still streams the rows and columns
    /// that the relay needs.
    pub interval: Duration,
    /// Whether to monitor the server's other replication slots as well as the relay's own.
    pub all_slots: bool,
    /// The volume that holds the WAL. Without it, the monitor cannot forecast a full disk.
    pub wal_volume: Option<WalVolume>,
}

/// How the monitor determines the free space on the volume that holds the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WalVolume {
    /// The volume has this size in bytes. All space that the WAL does not use is assumed to be
    /// free.
    Size(u64),
    /// The operating system reports the free space at this path. The relay must run where the
    /// volume is mounted.
    Path(PathBuf),
}

pub(super) fn parse_monitor(field: &Field<'_>) -> Result<MonitorConfig, ConfigError> {
    let fields =
        field.map_with_keys(&["interval", "all_slots", "wal_volume_size", "wal_volume_path"])?;
    let min_interval = Duration::from_millis(100);
    let size = fields.read("wal_volume_size", |field| field.bytes_between(MIB, EIB))?;
    let path = fields.read("wal_volume_path", Field::non_empty_text)?;
    let wal_volume = match (size, path) {
        (Some(_), Some(_)) => {
            let message = "`monitor` takes `wal_volume_size` or `wal_volume_path`, not both";
            return Err(ConfigError::invalid(field.key_location, message));
        }
        (Some(size), None) => Some(WalVolume::Size(size as u64)),
        (None, path) => path.map(|path| WalVolume::Path(PathBuf::from(path))),
    };
    let yes_no = [("true", true), ("false", false)];
    Ok(MonitorConfig {
        interval: fields
            .read_or("interval", "5s", |field| field.duration_at_least(min_interval))?,
        all_slots: fields.read_or("all_slots", "false", |field| field.choice(&yes_no))?,
        wal_volume,
    })
}
