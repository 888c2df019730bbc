//! Tests `docker-compose.yml` without containers, by running its commands, environment and
//! configuration against local servers.

use std::process::Command;

use serde_json::Value;

use super::{assert_payment_is_delivered, insert_and_read_from_kafka, insert_event_sql};
use crate::common::{REPOSITORY, read_repo_file};
use crate::support::{
    Database, PrivatePostgres, Rabbit, RabbitVersion, Relay, Server, Settings, kafka_brokers,
    run_to_end,
};

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_becomes_healthy_and_delivers_to_both_brokers() {
    let file: Value = serde_saphyr::from_str(&read_repo_file("docker-compose.yml")).unwrap();
    let services = &file["services"];
    let relay_service = &services["pgoutbox"];

    // Take the server's settings from the `NAME=VALUE` arguments of its command.
    let options =
        array_strings(&services["postgres"]["command"]).filter_map(|word| word.split_once('='));
    // Test servers normally have `wal_level = logical`. Start from PostgreSQL's default instead, so
    // that the file must set it itself.
    let options: Vec<_> = [("wal_level", "replica")].into_iter().chain(options).collect();
    let postgres = PrivatePostgres::start(Server::Oldest, &options).await;
    let database = Database::create_on(&postgres.cluster(), "compose").await;
    let rabbit = Rabbit::create(RabbitVersion::Newest, "compose");
    // These settings only supply a free port for the relay's HTTP endpoint.
    let http_settings = Settings::bare(&database);
    let substitutions = Substitutions::new(services, &database, &rabbit, http_settings.http_port());

    // The service `queues` sets up RabbitMQ through its management API.
    let mut queues_command =
        array_strings(&services["queues"]["command"]).map(|word| substitutions.translate(word));
    let program = queues_command.next().unwrap();
    run_to_end(Command::new(program).args(queues_command).env("no_proxy", "*"));

    // The health check fails while no relay is running. `Relay::start_in_shell` can run any command
    // line, and not only a relay.
    let check =
        array_strings(&relay_service["healthcheck"]["test"]).skip_while(|&word| word == "CMD");
    let check = substitutions.command_line(relay_service, check);
    let healthcheck_exit_code = async || Relay::start_in_shell(&check).wait_exit().await.code();
    assert_eq!(healthcheck_exit_code().await, Some(1));

    // The container runs the image's entrypoint, with the service's `command` as its arguments.
    let dockerfile = read_repo_file("Dockerfile");
    let entrypoint = dockerfile.lines().find_map(|line| line.strip_prefix("ENTRYPOINT ")).unwrap();
    let entrypoint: Value = serde_json::from_str(entrypoint).unwrap();
    let run = substitutions.command_line(
        relay_service,
        array_strings(&entrypoint).chain(array_strings(&relay_service["command"])),
    );
    let start = async || {
        let mut relay = Relay::start_in_shell(&run);
        // Tell the test's handle on which port to ask the relay for its state.
        relay.use_http_port_of(&http_settings);
        relay.wait_state("streaming").await;
        relay
    };

    let mut relay = start().await;
    assert_eq!(healthcheck_exit_code().await, Some(0));
    assert_check_button_works(http_settings.http_port());
    insert_and_read_from_kafka(&database, insert_event_sql).await;
    assert_eq!(relay.terminate().await.code(), Some(0));

    // A restarted container runs the same command on a database that is already initialized.
    let _relay = start().await;
    // The configuration routes payments to RabbitMQ.
    assert_payment_is_delivered(&database, &rabbit).await;
}

/// Asserts that `POST /check`, with which a button of the web UI runs the relay's checks, succeeds.
/// It uses the token of the link in the opening comment of `docker-compose.yml`.
fn assert_check_button_works(port: u16) {
    let file = read_repo_file("docker-compose.yml");
    let (_, after_fragment) = file.split_once("/#token=").unwrap();
    let token = after_fragment.lines().next().unwrap();
    let mut curl = Command::new("curl");
    curl.args(["-fsS", "--noproxy", "*", "--json", "{}"]);
    run_to_end(curl.args(["--oauth2-bearer", token, &format!("http://127.0.0.1:{port}/check")]));
}

/// Pairs of an address, credential or path inside the containers and its local equivalent. They are
/// applied in order.
struct Substitutions(Vec<(String, String)>);

impl Substitutions {
    /// Takes the credentials from the servers' definitions, so the test fails if a client uses
    /// different ones.
    fn new(services: &Value, database: &Database, rabbit: &Rabbit, http_port: u16) -> Self {
        let variable =
            |service: &str, name: &str| services[service]["environment"][name].as_str().unwrap();
        let password = variable("postgres", "POSTGRES_PASSWORD");
        let login = ["RABBITMQ_DEFAULT_USER", "RABBITMQ_DEFAULT_PASS"]
            .map(|name| variable("rabbitmq", name))
            .join(":");
        // The relay's first volume mounts its configuration file, and has the form
        // `HOST_PATH:CONTAINER_PATH:OPTIONS`.
        let volume: Vec<_> =
            services["pgoutbox"]["volumes"][0].as_str().unwrap().split(':').collect();
        let host_config_path = volume[0];
        let container_config_path = volume[1];

        // The service must set every variable that the configuration references. Otherwise the
        // relay would inherit it from the test's environment, and the omission would go
        // unnoticed.
        for reference in read_repo_file(host_config_path).split("${env:").skip(1) {
            let name = reference.split([':', '}']).next().unwrap();
            assert!(services["pgoutbox"]["environment"][name].is_string(), "{name} is not set");
        }

        Self(vec![
            // Compose escapes a dollar sign by doubling it.
            ("$$".into(), "$".into()),
            (
                format!("postgres://postgres:{password}@postgres:5432/postgres"),
                database.admin_url(),
            ),
            ("kafka:9092".into(), kafka_brokers()),
            (format!("amqp://{login}@rabbitmq:5672/%2f"), rabbit.admin_url()),
            ("http://rabbitmq:15672".into(), rabbit.node().management.url()),
            (format!("-u {login}"), "-u guest:guest".into()),
            // `%2f` is the default virtual host, and 7432 is the relay's default HTTP port.
            ("%2f".into(), rabbit.name().into()),
            (":7432".into(), format!(":{http_port}")),
            // The volume's path is relative to the repository's root.
            (container_config_path.into(), format!("{REPOSITORY}/{host_config_path}")),
        ])
    }

    fn translate(&self, text: &str) -> String {
        self.0.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
    }

    /// Returns a shell command line that runs `command` with the environment of `service`.
    fn command_line<'a>(&self, service: &Value, command: impl Iterator<Item = &'a str>) -> String {
        let variables = service["environment"].as_object().unwrap().iter();
        let variables =
            variables.map(|(name, value)| format!("{name}={}", value.as_str().unwrap()));
        let words = variables.chain(command.map(str::to_owned));
        words.map(|word| format!("'{}'", self.translate(&word))).collect::<Vec<_>>().join(" ")
    }
}

fn array_strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().unwrap().iter().map(|word| word.as_str().unwrap())
}
