//! Detects the platform that manages the server: a cloud service or a cluster manager.
//!
//! These platforms reject or undo `ALTER SYSTEM`, so the fix of a finding must use their own way of
//! changing a setting.

use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::shell;

use super::SqlSession;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostingPlatform {
    Rds,
    CloudSql,
    AlloyDb,
    Azure,
    Neon,
    PlanetScale,
    Supabase,
    Patroni,
    CloudNativePg,
}

impl HostingPlatform {
    /// Says when this platform drops a logical slot of its own accord, whatever
    /// `max_slot_wal_keep_size` allows. Returns `None` if it is not known to drop slots that
    /// fall behind.
    pub fn slot_drop_policy(self) -> Option<&'static str> {
        match self {
            Self::Neon => Some(
                "Neon drops a slot that is about 40 hours behind, even while a relay is connected",
            ),
            Self::Azure => Some("Azure drops an inactive slot when the storage is nearly full"),
            _ => None,
        }
    }
}

/// Each entry has a platform, a role that it creates and a setting that it defines. A platform is
/// detected if both its role and its setting exist. The first match wins.
const PLATFORM_SIGNATURES: [(HostingPlatform, &str, &str); 8] = [
    (HostingPlatform::Rds, "rds_superuser", "rds.logical_replication"),
    (HostingPlatform::AlloyDb, "alloydbsuperuser", "alloydb.logical_decoding"),
    (HostingPlatform::CloudSql, "cloudsqlsuperuser", "cloudsql.logical_decoding"),
    (HostingPlatform::Azure, "azure_pg_admin", "azure.extensions"),
    (HostingPlatform::Neon, "neon_superuser", "neon.timeline_id"),
    // PlanetScale is recognized by its role alone, so this names a setting that every server has.
    (HostingPlatform::PlanetScale, "pscale_superuser", "wal_level"),
    // Supabase's own settings exist only once `supautils` is loaded, so this names a setting that
    // every server has.
    (HostingPlatform::Supabase, "supabase_admin", "wal_level"),
    (HostingPlatform::CloudNativePg, "streaming_replica", "cnpg.config_sha256"),
];

/// `$1` and `$2` are parallel arrays with the roles and the settings of [`PLATFORM_SIGNATURES`].
/// The query returns three columns:
///
/// - The cluster's name.
/// - Whether Patroni runs the server. It is recognized by three settings that only Patroni passes
///   on the server's command line.
/// - The role of each signature whose role and setting both exist.
const DETECT_PLATFORM_SQL: &str = "\
SELECT current_setting('cluster_name'),
       (SELECT count(*) = 3 FROM pg_settings
        WHERE name IN ('cluster_name', 'track_commit_timestamp', 'wal_log_hints')
          AND source = 'command line'),
       ARRAY(SELECT mark.role FROM unnest($1::text[], $2::text[]) AS mark (role, setting)
             JOIN pg_roles ON pg_roles.rolname = mark.role
             WHERE current_setting(mark.setting, true) IS NOT NULL)";

/// Settings that a fix may change, but that `supabase postgres-config` does not offer.
const SETTINGS_MISSING_FROM_SUPABASE_CLI: [&str; 3] =
    ["idle_replication_slot_timeout", "synchronized_standby_slots", "synchronous_standby_names"];

/// A server that a platform manages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedServer {
    pub platform: HostingPlatform,
    /// The server's `cluster_name`, which is empty on a cloud service.
    pub cluster: String,
}

impl ManagedServer {
    /// Detects the platform of the connected server. Returns `None` if it is self-managed.
    #[boxed]
    pub async fn detect(session: &SqlSession) -> Result<Option<Self>, Failure> {
        let (roles, settings): (Vec<_>, Vec<_>) =
            PLATFORM_SIGNATURES.iter().map(|(_, role, setting)| (*role, *setting)).unzip();
        let doing = "detecting the hosting platform";
        let row = session.query_one(doing, DETECT_PLATFORM_SQL, &[&roles, &settings]).await?;

        let found_roles: Vec<&str> = row.get(2);
        let is_patroni: bool = row.get(1);
        let platform =
            match PLATFORM_SIGNATURES.iter().find(|(_, role, _)| found_roles.contains(role)) {
                // This is AlloyDB Omni, the self-hosted edition, which `gcloud` cannot configure.
                Some((HostingPlatform::AlloyDb, ..)) if is_patroni => HostingPlatform::Patroni,
                Some((platform, ..)) => *platform,
                None if is_patroni => HostingPlatform::Patroni,
                None => return Ok(None),
            };
        Ok(Some(Self { platform, cluster: row.get(0) }))
    }

    /// Returns the instructions for changing the setting `name` to `value` on this platform.
    pub(super) fn instructions_to_set(&self, name: &str, value: &str) -> String {
        // Some services enable logical decoding with a setting of their own instead of `wal_level`.
        let is_wal_level = name == "wal_level";
        let (name, value) = match self.platform {
            HostingPlatform::Rds if is_wal_level => ("rds.logical_replication", "1".to_owned()),
            HostingPlatform::CloudSql if is_wal_level => {
                ("cloudsql.logical_decoding", "on".to_owned())
            }
            HostingPlatform::AlloyDb if is_wal_level => {
                ("alloydb.logical_decoding", "on".to_owned())
            }
            HostingPlatform::Rds
            | HostingPlatform::CloudSql
            | HostingPlatform::AlloyDb
            | HostingPlatform::Azure => (name, in_megabytes(value)),
            _ => (name, value.to_owned()),
        };

        let cluster = &self.cluster;
        let assignment = format!("{name}={value}");
        let command = |prefix: &str, arguments: &[&str]| {
            format!("`{}`", shell::command(prefix.split(' ').chain(arguments.iter().copied())))
        };

        match self.platform {
            HostingPlatform::Rds => format!(
                "set `{name}` to `{value}` in the DB parameter group (on Aurora, the DB cluster \
                 parameter group)"
            ),
            HostingPlatform::CloudSql => {
                let flags = format!("--database-flags={assignment}");
                let patch = command("gcloud sql instances patch INSTANCE", &[&flags]);
                format!("{patch} (also list all existing flags, or they are reset)")
            }
            HostingPlatform::AlloyDb => {
                let flags = format!("--database-flags={assignment}");
                let update = command(
                    "gcloud alloydb instances update INSTANCE",
                    &["--cluster=CLUSTER", "--region=REGION", &flags],
                );
                format!("{update} (also list all existing flags)")
            }
            HostingPlatform::Azure => command(
                "az postgres flexible-server parameter set --resource-group GROUP",
                &["--server-name", "SERVER", "--name", name, "--value", &value],
            ),
            HostingPlatform::Neon if is_wal_level => {
                "enable Logical Replication in the project settings of the Neon console".to_owned()
            }
            HostingPlatform::Neon => format!("ask Neon support to set `{name}` to `{value}`"),
            HostingPlatform::PlanetScale => format!(
                "set `{name}` to `{value}` under Clusters > Parameters in the PlanetScale \
                 dashboard, or ask its support if that is not listed"
            ),
            HostingPlatform::Supabase if SETTINGS_MISSING_FROM_SUPABASE_CLI.contains(&name) => {
                format!("ask Supabase support to set `{name}` to `{value}`")
            }
            HostingPlatform::Supabase => command(
                "supabase postgres-config update --experimental --project-ref PROJECT",
                &["--config", &assignment],
            ),
            // Each server of a Patroni cluster must list the slots of the other servers, so one
            // cluster-wide value would not do. The setting goes into the server's own
            // Patroni file, which overrides the cluster's configuration.
            HostingPlatform::Patroni if name == "synchronized_standby_slots" => format!(
                "set `{name}: '{value}'` under `postgresql.parameters` in the primary's own Patroni file, where each member \
                 lists only its peers, then {}",
                command("patronictl reload", &[cluster, "--role", "primary", "--force"])
            ),
            HostingPlatform::Patroni => {
                command("patronictl edit-config", &[cluster, "--pg", &assignment])
            }
            HostingPlatform::CloudNativePg => format!(
                "set `{name}: '{value}'` under `spec.postgresql.parameters` of the `Cluster` \
                 resource `{cluster}`"
            ),
        }
    }
}

/// Converts a size such as `5GB` to a bare number of megabytes, and returns any other value
/// unchanged. Cloud services accept only a number in the setting's own unit.
fn in_megabytes(value: &str) -> String {
    let convert = |unit, factor: u64| {
        let number: u64 = value.strip_suffix(unit)?.parse().ok()?;
        Some((number * factor).to_string())
    };
    convert("GB", 1024).or_else(|| convert("MB", 1)).unwrap_or_else(|| value.to_owned())
}

#[cfg(test)]
mod tests {
    use pgoutbox_config::Config;

    use crate::Settings;

    #[test]
    fn the_examples_in_the_documentation_are_valid() {
        let page = include_str!("../../../docs/clouds.md");
        let examples = page.split("```yaml\n").skip(1).filter(|text| text.starts_with("source:"));
        let mut count = 0;
        for example in examples {
            let example = example.split("```").next().unwrap();
            // Each example ends within `source.postgres`, and this completes the configuration.
            let rest =
                "    tables: [public.outbox]\nsinks: {out: {stdout: {}}}\nroutes: [{sink: out}]";
            let file = None;
            let empty_environment = |_: &str| None;
            let config =
                Config::parse(&format!("name: shop\n{example}{rest}"), file, &empty_environment);
            let settings = Settings::from_config(&config.unwrap().postgres().unwrap()).unwrap();
            assert!(["verify-full", "verify-ca"].contains(&settings.encryption.mode.name()));
            count += 1;
        }
        // The page has six examples, and none may be missed by the search above.
        assert_eq!(count, 6);
    }
}
