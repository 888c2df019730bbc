//! Who manages the server: a cloud or a cluster's manager, which has a way of its own to change settings, and refuses
//! or undoes ALTER SYSTEM.

use super::SqlSession;
use crate::primitives::failure::Failure;
use crate::primitives::shell;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manager {
    Rds,
    CloudSql,
    Azure,
    Neon,
    Supabase,
    Patroni,
    CloudNativePg,
}

/// Each with a role that it makes, and a setting that it adds.
const MARKS: [(Manager, &str, &str); 6] = [
    (Manager::Rds, "rds_superuser", "rds.logical_replication"),
    (Manager::CloudSql, "cloudsqlsuperuser", "cloudsql.logical_decoding"),
    (Manager::Azure, "azure_pg_admin", "azure.extensions"),
    (Manager::Neon, "neon_superuser", "neon.timeline_id"),
    // Its own settings are only there once something has loaded `supautils`.
    (Manager::Supabase, "supabase_admin", "wal_level"),
    (Manager::CloudNativePg, "streaming_replica", "cnpg.config_sha256"),
];

// Patroni gives these to the server on its command line, where nobody else has a reason to.
const MANAGER: &str = "\
SELECT current_setting('cluster_name'),
       (SELECT count(*) = 3 FROM pg_settings
        WHERE name IN ('cluster_name', 'track_commit_timestamp', 'wal_log_hints')
          AND source = 'command line'),
       ARRAY(SELECT mark.role FROM unnest($1::text[], $2::text[]) AS mark (role, setting)
             JOIN pg_roles ON pg_roles.rolname = mark.role
             WHERE current_setting(mark.setting, true) IS NOT NULL)";

/// A manager with the name of its cluster, which is empty in a cloud.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Managed {
    pub by: Manager,
    pub cluster: String,
}

impl Managed {
    pub async fn find(session: &SqlSession) -> Result<Option<Self>, Failure> {
        let (roles, settings): (Vec<_>, Vec<_>) =
            MARKS.iter().map(|(_, role, setting)| (*role, *setting)).unzip();
        let doing = "detecting the hosting platform";
        let row = session.query_one(doing, MANAGER, &[&roles, &settings]).await?;
        let found: Vec<&str> = row.get(2);
        let marked = MARKS.iter().find(|(_, role, _)| found.contains(role)).map(|(by, ..)| *by);
        let by = marked.or_else(|| row.get::<_, bool>(1).then_some(Manager::Patroni));
        Ok(by.map(|by| Self { by, cluster: row.get(0) }))
    }

    /// How to change a setting under this manager.
    pub(super) fn set(&self, name: &str, value: &str) -> String {
        let is_level = name == "wal_level";
        let (name, value) = match self.by {
            Manager::Rds if is_level => ("rds.logical_replication", "1".to_owned()),
            Manager::CloudSql if is_level => ("cloudsql.logical_decoding", "on".to_owned()),
            Manager::Rds | Manager::CloudSql | Manager::Azure => (name, in_megabytes(value)),
            _ => (name, value.to_owned()),
        };
        let cluster = &self.cluster;
        let assignment = format!("{name}={value}");
        let command = |fixed: &str, arguments: &[&str]| {
            format!("`{}`", shell::command(fixed.split(' ').chain(arguments.iter().copied())))
        };
        match self.by {
            Manager::Rds => format!(
                "set `{name}` to `{value}` in the DB parameter group (on Aurora, the DB cluster \
                 parameter group)"
            ),
            Manager::CloudSql => {
                let flags = format!("--database-flags={assignment}");
                let patch = command("gcloud sql instances patch INSTANCE", &[&flags]);
                format!("{patch} (also list all existing flags, or they are reset)")
            }
            Manager::Azure => command(
                "az postgres flexible-server parameter set --resource-group GROUP",
                &["--server-name", "SERVER", "--name", name, "--value", &value],
            ),
            Manager::Neon if is_level => {
                "enable Logical Replication in the project settings of the Neon console".to_owned()
            }
            Manager::Neon => format!("ask Neon support to set `{name}` to `{value}`"),
            Manager::Supabase => command(
                "supabase postgres-config update --experimental --project-ref PROJECT",
                &["--config", &assignment],
            ),
            // It differs per member, and a member's own file overrides the cluster's configuration.
            Manager::Patroni if name == "synchronized_standby_slots" => format!(
                "set `{name}: '{value}'` under `postgresql.parameters` in the primary's own Patroni file, where each member \
                 lists only its peers, then {}",
                command("patronictl reload", &[cluster, "--role", "primary", "--force"])
            ),
            Manager::Patroni => command("patronictl edit-config", &[cluster, "--pg", &assignment]),
            Manager::CloudNativePg => format!(
                "set `{name}: '{value}'` under `spec.postgresql.parameters` of the `Cluster` \
                 resource `{cluster}`"
            ),
        }
    }
}

/// Clouds take only a number, in the setting's own unit.
fn in_megabytes(value: &str) -> String {
    let number = |unit, factor: u64| {
        let number: u64 = value.strip_suffix(unit)?.parse().ok()?;
        Some((number * factor).to_string())
    };
    number("GB", 1024).or_else(|| number("MB", 1)).unwrap_or_else(|| value.to_owned())
}

#[cfg(test)]
mod tests {
    use crate::config::Config;
    use crate::postgres::client::Settings;

    #[test]
    fn the_examples_in_the_documentation_are_valid() {
        let page = include_str!("../../../docs/clouds.md");
        let examples = page.split("```yaml\n").skip(1).filter(|text| text.starts_with("source:"));
        let mut count = 0;
        for example in examples {
            let example = example.split("```").next().unwrap();
            let rest =
                "    tables: [public.outbox]\nsinks: {out: {stdout: {}}}\nroutes: [{sink: out}]";
            let config = Config::parse(&format!("name: shop\n{example}{rest}"), None, &|_| None);
            let settings = Settings::of(&config.unwrap().postgres().unwrap()).unwrap();
            assert!(["verify-full", "verify-ca"].contains(&settings.encryption.mode.name()));
            count += 1;
        }
        assert_eq!(count, 5);
    }
}
