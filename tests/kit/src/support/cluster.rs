//! Connects tests to a PostgreSQL server as its administrator, and runs SQL there. Methods panic on
//! an error, unless their name starts with `try_`.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use crate::common::postgres::cheap_scram_verifier;
use crate::support::Lsn;

/// The address of a PostgreSQL server, and the credentials of its administrator.
#[derive(Clone, Debug)]
pub struct Cluster {
    config: Config,
    host: String,
    port: u16,
    user: String,
    password: String,
}

impl Cluster {
    /// Parses the administrator's URL, which must have exactly one TCP host.
    pub fn new(url: &str) -> Self {
        let mut config: Config = url.parse().unwrap();
        config.connect_timeout(Duration::from_secs(5));
        let host = match config.get_hosts() {
            [tokio_postgres::config::Host::Tcp(host)] => host.clone(),
            hosts => panic!("one TCP host expected, not {hosts:?}"),
        };
        Self {
            port: config.get_ports()[0],
            user: config.get_user().unwrap().to_owned(),
            password: String::from_utf8_lossy(config.get_password().unwrap()).into_owned(),
            host,
            config,
        }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL with which the administrator connects to `database`.
    pub fn url(&self, database: &str) -> String {
        let Self { host, port, user, password, .. } = self;
        format!("postgres://{user}:{password}@{host}:{port}/{database}")
    }

    /// Returns the URL with which `role` connects to `database`.
    pub fn url_for_role(&self, role: &str, password: &str, database: &str) -> String {
        let Self { host, port, .. } = self;
        format!("postgres://{role}:{password}@{host}:{port}/{database}")
    }

    /// Stores the administrator's unchanged password as a [`cheap_scram_verifier`], once per shared
    /// server.
    pub(super) async fn make_admin_logins_cheap(&self) {
        static CHANGED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
        let is_first_call = CHANGED_PORTS.lock().unwrap().insert(self.port);
        if is_first_call {
            let verifier = cheap_scram_verifier(&self.password);
            let admin = self.connect("postgres").await;
            admin.run(&format!("ALTER ROLE CURRENT_USER PASSWORD '{verifier}'")).await;
        }
    }

    /// Connects as the administrator.
    pub async fn connect(&self, database: &str) -> Sql {
        match self.try_connect(database).await {
            Ok(sql) => sql,
            Err(error) => panic!("{database} at port {}: {error:?}", self.port),
        }
    }

    /// Connects as the administrator, and returns the error if that fails.
    pub async fn try_connect(&self, database: &str) -> Result<Sql, tokio_postgres::Error> {
        let mut config = self.config.clone();
        let (client, connection) =
            config.dbname(database).application_name("pgoutbox tests").connect(NoTls).await?;
        tokio::spawn(connection);
        Ok(Sql(client))
    }
}

/// An SQL connection of the administrator.
#[derive(Debug)]
pub struct Sql(Client);

/// A query that takes longer than this fails the test, because the server is assumed to hang.
const QUERY_TIMEOUT: Duration = Duration::from_secs(300);

impl Sql {
    /// Runs one or more statements, separated by semicolons.
    pub async fn run(&self, statements: &str) {
        match timeout(QUERY_TIMEOUT, self.0.batch_execute(statements)).await.unwrap() {
            Ok(()) => {}
            Err(error) => panic!("{statements}: {error:?}"),
        }
    }

    /// Changes a server setting and requests a reload. The server applies it asynchronously,
    /// shortly afterwards.
    pub async fn alter_system(&self, setting: &str, value: &str) {
        self.run(&format!("ALTER SYSTEM SET {setting} = '{value}'")).await;
        self.run("SELECT pg_reload_conf()").await;
    }

    /// Runs statements without a timeout, and returns their error instead of panicking.
    pub async fn try_run(&self, statements: &str) -> Result<(), tokio_postgres::Error> {
        self.0.batch_execute(statements).await
    }

    /// Returns the rows of `query` in PostgreSQL's text format, with `None` for NULL.
    pub async fn rows(&self, query: &str) -> Vec<Vec<Option<String>>> {
        let messages = match timeout(QUERY_TIMEOUT, self.0.simple_query(query)).await.unwrap() {
            Ok(messages) => messages,
            Err(error) => panic!("{query}: {error:?}"),
        };
        let row_values = |message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|column| row.get(column).map(str::to_owned)).collect())
            }
            _ => None,
        };
        messages.into_iter().filter_map(row_values).collect()
    }

    /// Returns the first column of the first row, or `None` if it is NULL or there is no row.
    pub async fn value(&self, query: &str) -> Option<String> {
        let first_row = self.rows(query).await.into_iter().next()?;
        first_row.into_iter().next()?
    }

    /// Returns the first column of the first row as an LSN.
    pub async fn lsn(&self, query: &str) -> Lsn {
        self.value(query).await.unwrap_or_else(|| panic!("{query}: nothing")).parse().unwrap()
    }

    /// Terminates this connection's backend. Any later query fails.
    pub async fn terminate(&self) {
        // The statement fails if it works, because the server closes the connection.
        let ended = self.try_run("SELECT pg_terminate_backend(pg_backend_pid())").await;
        assert!(ended.is_err(), "the connection is still there");
    }

    /// Returns the underlying client, for statements with parameters.
    pub fn client(&mut self) -> &mut Client {
        &mut self.0
    }
}
