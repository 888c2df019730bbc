//! Tests that `init` gives no polling role another service's parked events without consent.

use std::fs;

use super::*;
use crate::support::postgres_client;

const REFUSAL: &str = "could read and delete another service's parked events";
const WARNING: &str = "is shared by the relays of this database";

/// A database for the services `shop` and `payroll`. Each has a role without REPLICATION, and an
/// outbox in its own schema. Roles belong to the whole server, so the server is private.
struct Services {
    database: Database,
    _postgres: PrivatePostgres,
}

impl Services {
    async fn start() -> Self {
        let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
        let database = Database::create_on(&postgres.cluster(), "readers").await;
        for name in ["shop", "payroll"] {
            let table = include_str!("../../../../migrations/0001_outbox.sql")
                .replace("public.outbox", &format!("{name}.outbox"));
            let sql =
                format!("CREATE ROLE {name} LOGIN PASSWORD 'relay'; CREATE SCHEMA {name}; {table}");
            database.sql().run(&sql).await;
        }
        Self { database, _postgres: postgres }
    }

    /// Configures a relay that polls the outbox of the service `name`, as that service's role.
    fn polling(&self, name: &str) -> Settings {
        Settings::stdout(&self.database)
            .with("name", name)
            .with("source.postgres.url", self.url_of(name))
            .with("source.postgres.mode", "table")
            .with("source.postgres.slot", name)
            .with("source.postgres.publication", name)
            .with("source.postgres.tables", json!([format!("{name}.outbox")]))
    }

    /// Like [`Self::polling`], but the relay reads the WAL, and its role gets REPLICATION.
    async fn streaming(&self, name: &str) -> Settings {
        self.database.sql().run(&format!("ALTER ROLE {name} REPLICATION")).await;
        self.polling(name).with("source.postgres.mode", "wal")
    }

    fn url_of(&self, role: &str) -> String {
        self.database.cluster().url_for_role(role, "relay", self.database.name())
    }

    /// Asserts that `init` and its printed script both refuse without a change, and recommend the
    /// same statements. Returns those.
    async fn expect_refusal(&self, settings: &Settings, arguments: &[&str]) -> String {
        let before = self.objects_and_privileges().await;
        let url = self.database.admin_url();
        let arguments = [arguments, &["--yes"]].concat();
        let live =
            run_command(settings, "init", &[&arguments[..], &["--url", &url]].concat()).await;
        let script = self.run_script(settings, &arguments).await;

        let statements = [live, script].map(|output| {
            assert!(!output.success && output.stderr.contains(REFUSAL), "{output:?}");
            let grant = code_spans(&output.stderr).into_iter().find(|it| it.starts_with("GRANT"));
            Vec::from_iter(grant.unwrap().split_whitespace()).join(" ")
        });
        assert_eq!(self.objects_and_privileges().await, before);
        assert_eq!(statements[0], statements[1]);
        statements[0].clone()
    }

    /// Runs the script of `init --print` with psql.
    async fn run_script(&self, settings: &Settings, arguments: &[&str]) -> CommandOutput {
        let printed = run_command(settings, "init", &[arguments, &["--print"]].concat()).await;
        assert!(printed.success, "{printed:?}");
        let script = tempfile::NamedTempFile::new().unwrap();
        fs::write(&script, printed.stdout).unwrap();
        let mut psql = postgres_client("psql");
        psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-d", &self.database.admin_url(), "-f"]);
        let run = move || psql.arg(script.path()).output().unwrap();
        let Output { status, stdout, stderr } = spawn_blocking(run).await.unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        CommandOutput { success: status.success(), stdout: text(stdout), stderr: text(stderr) }
    }

    async fn objects_and_privileges(&self) -> Option<String> {
        let query = "
            SELECT concat((SELECT string_agg(concat(oid, relacl), ',' ORDER BY oid) FROM pg_class),
                          (SELECT string_agg(nspacl::text, ',' ORDER BY oid) FROM pg_namespace),
                          (SELECT count(*) FROM pg_publication),
                          (SELECT count(*) FROM pgoutbox.relay))";
        self.database.sql().value(query).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_polling_roles_need_to_read_each_others_outbox() {
    let services = Services::start().await;
    let database = &services.database;
    init(database, &services.polling("payroll"), &[]).await;
    // A role that only monitors the parked events is not a relay's.
    let create_watcher = "CREATE ROLE watcher LOGIN;
                          GRANT USAGE ON SCHEMA pgoutbox TO watcher;
                          GRANT SELECT ON pgoutbox.parked TO watcher";
    database.sql().run(create_watcher).await;

    let shop = services.polling("shop");
    let consent = services.expect_refusal(&shop, &[]).await;
    assert_eq!(
        consent,
        "GRANT SELECT ON payroll.outbox TO shop; GRANT SELECT ON shop.outbox TO payroll"
    );
    let by_pattern = shop.clone().with("source.postgres.tables", json!(["sh*.outbox"]));
    assert_eq!(services.expect_refusal(&by_pattern, &[]).await, consent);

    database.sql().run(&consent).await;
    let script = services.run_script(&shop, &[]).await;
    assert!(script.success, "{script:?}");
    let output = init(database, &shop, &[]).await;
    assert!(!output.contains(WARNING), "{output}");

    // Existing grants stay, even without consent.
    database.sql().run("REVOKE SELECT ON payroll.outbox FROM shop").await;
    let output = init(database, &shop, &[]).await;
    assert!(output.contains(&format!("{WARNING}: `shop` can read")), "{output}");
    let script = services.run_script(&shop, &[]).await;
    assert!(script.success, "{script:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_polling_role_is_kept_from_a_streaming_relay_whichever_comes_first() {
    for is_polling_first in [true, false] {
        let services = Services::start().await;
        let polling = services.polling("shop");
        let streaming = services.streaming("payroll").await;
        let (first, second) =
            if is_polling_first { (polling, streaming) } else { (streaming, polling) };
        init(&services.database, &first, &[]).await;

        let consent = services.expect_refusal(&second, &[]).await;
        assert_eq!(consent, "GRANT SELECT ON payroll.outbox TO shop");
        services.database.sql().run(&consent).await;
        init(&services.database, &second, &[]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_relay_needs_consent_even_if_its_role_can_already_read_the_parked_events() {
    let services = Services::start().await;
    let database = &services.database;
    init(database, &services.polling("shop"), &[]).await;
    let payroll = services.streaming("payroll").await;
    database.sql().run("GRANT pg_read_all_data TO payroll").await;

    let consent = services.expect_refusal(&payroll, &[]).await;
    assert_eq!(consent, "GRANT SELECT ON payroll.outbox TO shop");
    let with_messages =
        payroll.clone().with("source.postgres.messages", json!([{"prefix": "payroll"}]));
    assert_eq!(services.expect_refusal(&with_messages, &[]).await, consent);
    database.sql().run(&consent).await;
    init(database, &payroll, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn check_prints_no_grant_that_would_avoid_the_refusal() {
    let services = Services::start().await;
    init(&services.database, &services.polling("payroll"), &[]).await;
    let shop = services.polling("shop");
    let grant_state = "GRANT USAGE ON SCHEMA pgoutbox TO shop;
                       GRANT SELECT, INSERT, UPDATE ON pgoutbox.relay TO shop";
    for sql in ["SELECT", grant_state] {
        services.database.sql().run(sql).await;
        let output = run_command(&shop, "check", &[]).await;
        assert!(!output.success && output.stdout.contains("pgoutbox init"), "{output:?}");
        let grants_state = |span: &&str| span.starts_with("GRANT") && span.contains("pgoutbox");
        assert_eq!(output.stdout.split('`').find(grants_state), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_table_to_grant_consent_names_the_parked_events() {
    let services = Services::start().await;
    // The stored state of this relay lists no tables, because it has never run.
    let script = services.run_script(&services.streaming("payroll").await, &[]).await;
    assert!(script.success, "{script:?}");
    let shop = services.polling("shop");
    let consent = services.expect_refusal(&shop, &[]).await;
    assert_eq!(consent, "GRANT SELECT ON pgoutbox.parked TO shop");
    services.database.sql().run(&consent).await;
    init(&services.database, &shop, &[]).await;

    // The outbox of this relay does not exist yet.
    services.database.sql().run("CREATE ROLE mail LOGIN; CREATE SCHEMA mail").await;
    let mail = services.streaming("mail").await;
    let consent = services.expect_refusal(&mail, &["--create-table"]).await;
    assert_eq!(consent, "GRANT SELECT ON pgoutbox.parked TO mail");
    services.database.sql().run(&consent).await;
    init(&services.database, &mail, &["--create-table"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_learns_nothing_new_needs_no_consent() {
    let services = Services::start().await;
    let database = &services.database;
    let shop = services.polling("shop");
    let as_role = |settings: Settings, role: &str| {
        settings.with("source.postgres.url", services.url_of(role))
    };
    database.sql().run("CREATE ROLE rotated LOGIN; CREATE ROLE search LOGIN").await;

    let same_relay = as_role(shop.clone(), "rotated");
    let same_outbox = as_role(shop.clone().with("source.postgres.slot", "search"), "search");
    for settings in [shop, same_relay, same_outbox] {
        let output = init(database, &settings, &[]).await;
        assert!(!output.contains(WARNING), "{output}");
    }

    // A role that may replicate can read every table.
    let may_replicate = "ALTER ROLE shop REPLICATION; ALTER ROLE rotated REPLICATION; ALTER ROLE search REPLICATION";
    database.sql().run(may_replicate).await;
    let output = init(database, &services.streaming("payroll").await, &[]).await;
    assert!(!output.contains(WARNING), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn relays_that_share_a_role_need_no_further_consent() {
    let services = Services::start().await;
    init(&services.database, &services.polling("shop"), &[]).await;
    let payroll = services.polling("payroll").with("source.postgres.url", services.url_of("shop"));
    let output = init(&services.database, &payroll, &[]).await;
    assert!(!output.contains(WARNING), "{output}");
}
