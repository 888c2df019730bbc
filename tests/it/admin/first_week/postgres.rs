//! The mistakes in PostgreSQL, and in the configuration of the source.

use std::fs;

use serde_json::json;

use super::Reporter::{Check, Init, Run, Status, Warning};
use super::deployment::CREATE_OUTBOX;
use super::{Deployment, Fix};
use crate::support::{Certificates, Server};

cases! {
    init_is_forgotten {
        given: Deployment::before_init(),
        mistake: async |_| {},
        reported_by: Run("does not exist"),
        apply: Deployment::run_commands,
    }

    init_is_forgotten_for_polling {
        given: Deployment::before_init(),
        mistake: async |it| it.set("source.postgres.mode", "table"),
        reported_by: Run("does not exist"),
        apply: Deployment::run_commands,
    }

    the_slot_is_mistyped_at_a_start {
        given: Deployment::initialized(),
        mistake: mistype_slot,
        reported_by: Run("was never created"),
        apply: correct_slot,
    }

    the_slot_is_mistyped_at_an_init {
        given: Deployment::initialized(),
        mistake: mistype_slot,
        reported_by: Init("may be undelivered"),
        apply: correct_slot,
    }

    the_slot_is_mistyped_at_an_init_without_rows {
        given: Deployment::initialized(),
        mistake: mistype_slot_of_empty_outbox,
        reported_by: Init("is used by the relay"),
        apply: correct_slot,
    }

    the_slot_is_mistyped_for_polling {
        given: Deployment::before_init(),
        mistake: async |it| {
            it.set("source.postgres.mode", "table");
            it.init().await;
            mistype_slot(it).await;
        },
        reported_by: Check("has no stored position"),
        apply: correct_slot,
    }

    the_slot_is_mistyped_at_an_init_for_polling {
        given: Deployment::before_init(),
        mistake: async |it| {
            it.set("source.postgres.mode", "table");
            it.init().await;
            mistype_slot(it).await;
        },
        reported_by: Init("may be undelivered"),
        apply: correct_slot,
    }

    the_outbox_is_not_created {
        given: Deployment::before_init(),
        mistake: async |it| it.sql("DROP TABLE outbox").await,
        reported_by: Run("does not exist"),
        apply: Deployment::run_commands,
    }

    wal_level_has_its_default {
        given: Deployment::with_postgres(Server::Oldest, &[("wal_level", "replica")]),
        mistake: async |_| {},
        reported_by: Init("`wal_level` is `replica`"),
        apply: async |it, fix| {
            fix.assert_says("restart");
            it.run_commands(fix).await;
            it.restart_postgres().await;
            it.init().await;
        },
    }

    the_payload_column_has_another_name {
        given: Deployment::before_init(),
        mistake: async |it| it.sql("ALTER TABLE outbox RENAME payload TO document").await,
        reported_by: Check("has no column `payload`"),
        apply: async |it, fix| {
            it.paste_yaml("source.postgres.tables.0", &fix.fill_in("…", "document"));
            it.init().await;
        },
    }

    a_polled_table_lacks_the_columns_for_polling {
        given: Deployment::before_init(),
        mistake: async |it| {
            it.sql("ALTER TABLE outbox DROP seq, DROP xid").await;
            it.set("source.postgres.mode", "table");
        },
        reported_by: Init("cannot be polled"),
        apply: Deployment::run_commands,
    }

    a_polled_table_lacks_a_serial_column {
        given: Deployment::before_init(),
        mistake: async |it| {
            it.sql("ALTER TABLE outbox DROP seq, DROP xid, ADD processed_at timestamptz").await;
            it.set("source.postgres.mode", "table");
        },
        reported_by: Init("no identity or serial column"),
        apply: Deployment::run_commands,
    }

    the_url_disables_tls_that_the_server_requires {
        given: Deployment::with_postgres(Server::Newest, &[]),
        mistake: async |it| {
            it.init().await;
            require_tls(it).await;
            it.set("source.postgres.url", it.database.relay_url() + "?sslmode=disable");
        },
        reported_by: Check("no encryption"),
        apply: Deployment::change_configuration,
    }

    the_password_ends_in_a_space {
        given: Deployment::initialized(),
        mistake: async |it| {
            it.set("source.postgres.url", it.database.relay_url().replace(":relay@", "@"));
            it.set("source.postgres.password", "relay ");
        },
        reported_by: Run("password authentication failed"),
        apply: async |it, fix| {
            fix.assert_says("remove the whitespace at the end of the password");
            it.set("source.postgres.password", "relay");
        },
    }

    the_role_may_not_connect {
        given: Deployment::initialized(),
        mistake: async |it| it.sql("REVOKE CONNECT ON DATABASE $NAME FROM PUBLIC").await,
        reported_by: Run("permission denied for database"),
        apply: Deployment::run_commands,
    }

    the_role_lacks_replication_at_a_check {
        given: Deployment::initialized(),
        mistake: async |it| it.sql("ALTER ROLE $NAME NOREPLICATION").await,
        reported_by: Check("log in for replication"),
        apply: Deployment::run_commands,
    }

    the_role_lacks_replication_at_a_start {
        given: Deployment::initialized(),
        mistake: async |it| it.sql("ALTER ROLE $NAME NOREPLICATION").await,
        reported_by: Run("log in for replication"),
        apply: Deployment::run_commands,
    }

    the_role_may_not_read_the_outbox {
        given: Deployment::initialized(),
        mistake: async |it| it.sql("REVOKE SELECT ON outbox FROM $NAME").await,
        reported_by: Warning("permission denied for table outbox"),
        apply: Deployment::run_commands,
    }

    the_role_may_not_store_its_progress {
        given: Deployment::initialized(),
        mistake: async |it| it.sql("REVOKE UPDATE ON pgoutbox.relay FROM $NAME").await,
        reported_by: Run("permission denied for table relay"),
        apply: Deployment::run_commands,
    }

    row_level_security_hides_polled_rows {
        given: Deployment::before_init(),
        mistake: async |it| {
            it.set("source.postgres.mode", "table");
            it.init().await;
            it.sql("ALTER TABLE outbox ENABLE ROW LEVEL SECURITY").await;
        },
        reported_by: Run("row-level security"),
        apply: Deployment::run_commands,
    }

    the_publication_omits_the_outbox {
        given: Deployment::initialized(),
        mistake: async |it| it.sql("ALTER PUBLICATION $NAME DROP TABLE outbox").await,
        reported_by: Status("is not in publication"),
        apply: Deployment::run_commands,
    }

    the_publication_omits_inserts {
        given: Deployment::initialized(),
        mistake: async |it| it.sql("ALTER PUBLICATION $NAME SET (publish = 'delete')").await,
        reported_by: Run("does not publish inserts"),
        apply: Deployment::run_commands,
    }

    /// The new table has neither the grant nor the place in the publication that the old one had.
    a_migration_recreates_the_outbox {
        given: Deployment::initialized(),
        mistake: async |it| it.sql(&format!("DROP TABLE outbox; {CREATE_OUTBOX}")).await,
        reported_by: Status("is not in publication"),
        apply: Deployment::run_commands,
    }

    a_new_table_has_rows_at_a_check {
        given: Deployment::initialized(),
        mistake: async |it| {
            add_second_outbox(it).await;
            it.sql("GRANT SELECT ON shipments TO $NAME").await;
        },
        reported_by: Check("3 unprocessed rows to backfill"),
        apply: Deployment::run_commands,
    }

    a_new_table_has_rows_at_a_start {
        given: Deployment::initialized(),
        mistake: add_second_outbox,
        reported_by: Run("`public.shipments`"),
        apply: Deployment::run_commands,
    }

    the_outbox_is_renamed_while_the_relay_runs {
        given: Deployment::initialized(),
        mistake: async |it| {
            it.running_relay().wait_state("streaming").await;
            rename_outbox(it).await;
        },
        reported_by: Status("public.outbox_events"),
        apply: Deployment::change_configuration,
    }

    the_outbox_is_renamed_while_the_relay_is_stopped {
        given: Deployment::initialized(),
        mistake: rename_outbox,
        reported_by: Run("was renamed"),
        apply: Deployment::change_configuration,
    }

    a_table_name_lacks_its_capitals {
        given: Deployment::before_init(),
        mistake: async |it| {
            it.outbox = r#""Outbox""#;
            it.sql(r#"ALTER TABLE outbox RENAME TO "Outbox""#).await;
        },
        reported_by: Init("does not exist"),
        apply: async |it, fix| {
            it.change_configuration(fix).await;
            it.init().await;
        },
    }
}

/// Sets `slot` to the name of the only relay, which the fix must list.
async fn correct_slot(deployment: &mut Deployment, fix: Fix) {
    let slot = deployment.database.name().to_owned();
    fix.assert_says(&format!("relays (`{slot}`), correct `source.postgres.slot`"));
    deployment.set("source.postgres.slot", slot);
}

async fn mistype_slot(deployment: &mut Deployment) {
    let slot = deployment.database.name().replace("week", "weak");
    deployment.set("source.postgres.slot", slot);
}

/// Lets the application write to a second table, and lists that in the configuration.
async fn add_second_outbox(deployment: &mut Deployment) {
    deployment.sql("CREATE TABLE shipments (LIKE outbox INCLUDING ALL)").await;
    deployment.outbox = "shipments";
    deployment.set("source.postgres.tables", json!(["public.outbox", "public.shipments"]));
}

async fn rename_outbox(deployment: &mut Deployment) {
    deployment.sql("ALTER TABLE outbox RENAME TO outbox_events").await;
    deployment.outbox = "outbox_events";
}

/// Makes the server refuse the relay's role without TLS, as managed services do.
async fn require_tls(deployment: &mut Deployment) {
    let rules = "host all postgres 127.0.0.1/32 scram-sha-256\n\
                 hostssl all all 127.0.0.1/32 scram-sha-256\n";
    fs::write(deployment.private_postgres().data_directory().join("pg_hba.conf"), rules).unwrap();

    // The server reads these files only when it starts, so they need not outlive this function.
    let certificates = Certificates::new("ours", "127.0.0.1");
    let sql = deployment.database.sql();
    sql.alter_system("ssl_cert_file", certificates.certificate().to_str().unwrap()).await;
    sql.alter_system("ssl_key_file", certificates.key().to_str().unwrap()).await;
    sql.alter_system("ssl", "on").await;
    deployment.restart_postgres().await;
}

/// Like [`mistype_slot`], but no event is committed before the mistake is reported.
async fn mistype_slot_of_empty_outbox(deployment: &mut Deployment) {
    mistype_slot(deployment).await;
    deployment.is_initialized = false;
}
