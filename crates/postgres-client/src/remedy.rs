//! Turns a [`Remedy`], which describes a finding's fix as data, into instructions for one server.
//!
//! A self-managed server gets SQL. A cloud service or a cluster manager such as Patroni has its own
//! way to change settings.

use pgoutbox_primitives::advice::RECOVER;
use pgoutbox_report::finding::{Finding, Remedy};
use postgres_protocol::escape::escape_identifier;

use super::{HostingPlatform, ManagedServer};

/// Lets a finding take its fix from a remedy.
pub trait WithRemedy {
    /// Sets the fix to the instructions for a self-managed server, and keeps `remedy` so that it
    /// can be rendered for a platform later.
    #[must_use]
    fn remedy(self, remedy: Remedy) -> Self;
}

impl WithRemedy for Finding {
    fn remedy(self, remedy: Remedy) -> Self {
        Self { fix: Some(remedy.render(None)), remedy: Some(remedy), ..self }
    }
}

/// Words a remedy for a PostgreSQL server.
pub trait RenderRemedy {
    /// Returns the instructions for the `managed` server, or those for a self-managed one if it is
    /// `None`.
    fn render(&self, managed: Option<&ManagedServer>) -> String;
}

impl RenderRemedy for Remedy {
    fn render(&self, managed: Option<&ManagedServer>) -> String {
        let instructions_to_set = |name: &str, value: &str| match managed {
            Some(managed) => managed.instructions_to_set(name, value),
            None => alter_system(name, value),
        };
        match self {
            Self::Recover => {
                format!("`{RECOVER}` backfills unprocessed rows and creates a new slot")
            }
            Self::Text(text) => (*text).to_owned(),
            Self::Reload { intro, name, value, note } => {
                let note = if note.is_empty() { String::new() } else { format!(" ({note})") };
                let reload = if managed.is_some() { "" } else { ", `SELECT pg_reload_conf()`" };
                format!("{intro}{}{note}{reload}", instructions_to_set(name, value))
            }
            Self::Restart(settings) => {
                let steps: Vec<_> =
                    settings.iter().map(|(name, value)| instructions_to_set(name, value)).collect();
                format!("{}, then restart the server", steps.join(", "))
            }
            Self::GrantReplication(user) => {
                let platform = managed.map(|managed| managed.platform);
                let role = match (platform, user.rsplit_once('.')) {
                    // PlanetScale logs the user `ROLE.BRANCH` in as `ROLE`.
                    (Some(HostingPlatform::PlanetScale), Some((role, _branch))) => {
                        escape_identifier(role)
                    }
                    _ => escape_identifier(user),
                };
                match platform {
                    Some(HostingPlatform::Rds) => format!("`GRANT rds_replication TO {role}`"),
                    _ => format!("`ALTER ROLE {role} REPLICATION`"),
                }
            }
        }
    }
}

/// Formats the `ALTER SYSTEM` statement for a fix. The value is quoted unless it is a number or a
/// WAL level.
fn alter_system(name: &str, value: &str) -> String {
    if name == "wal_level" || value.parse::<u32>().is_ok() {
        return format!("`ALTER SYSTEM SET {name} = {value}`");
    }
    format!("`ALTER SYSTEM SET {name} = '{}'`", value.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn managed(platform: HostingPlatform) -> ManagedServer {
        ManagedServer { platform, cluster: "my shop".to_owned() }
    }

    #[test]
    fn a_platform_command_replaces_alter_system_and_the_reload() {
        let remedy = Remedy::set("max_slot_wal_keep_size", "5GB", "one day");
        assert_eq!(
            remedy.render(None),
            "`ALTER SYSTEM SET max_slot_wal_keep_size = '5GB'` (one day), `SELECT pg_reload_conf()`"
        );
        assert_eq!(
            remedy.render(Some(&managed(HostingPlatform::Patroni))),
            "`patronictl edit-config 'my shop' --pg max_slot_wal_keep_size=5GB` (one day)"
        );
    }

    #[test]
    fn patroni_sets_synchronized_standby_slots_in_the_members_own_file() {
        let empty_list = "";
        let no_note = "";
        let fix = Remedy::set("synchronized_standby_slots", empty_list, no_note)
            .render(Some(&managed(HostingPlatform::Patroni)));
        assert!(fix.contains("own Patroni file") && !fix.contains("edit-config"), "{fix}");
    }

    #[test]
    fn a_list_value_is_one_shell_argument() {
        let no_note = "";
        let remedy = Remedy::set("synchronized_standby_slots", "a, b", no_note);
        let fix = remedy.render(Some(&managed(HostingPlatform::Azure)));
        assert!(fix.ends_with(" --value 'a, b'`"), "{fix}");
    }

    #[test]
    fn only_planetscale_removes_the_branch_from_the_user_name() {
        let remedy = Remedy::GrantReplication("relay.x1".to_owned());
        let fix_on = |platform| remedy.render(Some(&managed(platform)));
        assert_eq!(fix_on(HostingPlatform::PlanetScale), "`ALTER ROLE \"relay\" REPLICATION`");
        assert_eq!(fix_on(HostingPlatform::AlloyDb), "`ALTER ROLE \"relay.x1\" REPLICATION`");
    }

    #[test]
    fn a_setting_that_the_supabase_cli_lacks_is_left_to_support() {
        let no_note = "";
        let remedy = Remedy::set("idle_replication_slot_timeout", "0", no_note);
        let fix = remedy.render(Some(&managed(HostingPlatform::Supabase)));
        assert!(fix.starts_with("ask Supabase support"), "{fix}");
    }

    #[test]
    fn rds_grants_replication_to_a_role_of_any_name() {
        let remedy = Remedy::GrantReplication("my relay".to_owned());
        let fix_on = |platform| remedy.render(Some(&managed(platform)));
        assert_eq!(fix_on(HostingPlatform::Rds), "`GRANT rds_replication TO \"my relay\"`");
        assert_eq!(fix_on(HostingPlatform::Azure), "`ALTER ROLE \"my relay\" REPLICATION`");
    }
}
