//! The image: its files alone, as its user, with a root that cannot be written to.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use super::machine::made;
use super::{outbox, prints_an_event};
use crate::support::{
    Certificates, Database, KafkaListener, KafkaOptions, PrivateKafka, Relay, Server, Settings,
    Topics, run_to_end,
};

/// What a container engine does with it, in short.
const RUN: &str = r#"
    mount --make-rprivate / && mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && ! touch "$0/x" 2>/dev/null &&
    exec chroot --userspec="$1" "$0" /usr/bin/pgoutbox "$2" -c /etc/pgoutbox/pgoutbox.yaml"#;

/// Where Debian, Red Hat and Alpine have the root certificates that they trust.
const BUNDLES: [&str; 3] =
    ["etc/ssl/certs/ca-certificates.crt", "etc/pki/tls/certs/ca-bundle.crt", "etc/ssl/cert.pem"];

/// The image's files, unpacked.
struct Unpacked {
    dir: TempDir,
    user: String,
}

impl Unpacked {
    /// As `docker load` reads it.
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let image = made("-image.tar");
        let copy = dir.path().join("copy");
        let archive = format!("docker-archive:{}", image.display());
        run_to_end(Command::new("skopeo").args(["copy", &archive]).arg(as_directory(&copy)));
        let json = |path: PathBuf| -> Value {
            serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap()
        };
        let blob =
            |digest: &Value| copy.join(digest.as_str().unwrap().trim_start_matches("sha256:"));
        let manifest = json(copy.join("manifest.json"));
        let config = json(blob(&manifest["config"]["digest"]));
        let user = config["config"]["User"].as_str().unwrap().to_owned();
        let this = Self { dir, user };
        fs::create_dir(this.root()).unwrap();
        let layer = blob(&manifest["layers"][0]["digest"]);
        run_to_end(Command::new("tar").arg("-xf").arg(layer).arg("-C").arg(this.root()));
        this
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.root().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn command(&self, settings: &Settings, command: &str) -> Command {
        self.write("etc/pgoutbox/pgoutbox.yaml", &settings.text());
        let mut program = Command::new("unshare");
        // This machine's own may say which certificates to trust.
        program.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        program.args(["--mount", "sh", "-c", RUN]).arg(self.root());
        program.arg(format!("{0}:{0}", self.user)).arg(command).stdin(Stdio::null());
        program
    }
}

fn as_directory(path: &Path) -> String {
    format!("dir:{}", path.display())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn the_image_is_one_for_podman_and_docker_and_prints_an_event() {
    let oci = format!("oci-archive:{}", made("-image.tar").display());
    let copy = TempDir::new().unwrap();
    run_to_end(Command::new("skopeo").args(["copy", &oci]).arg(as_directory(copy.path())));
    let image = Unpacked::new();
    assert_ne!(image.user.parse::<u32>().unwrap(), 0);
    for name in ["LICENSE-APACHE", "LICENSE-MIT", "LICENSES-THIRD-PARTY"] {
        let text = fs::read(image.root().join("usr/share/doc/pgoutbox").join(name)).unwrap();
        assert!(!text.is_empty(), "{name}");
    }
    let (database, settings) = outbox().await;
    prints_an_event(image.command(&settings, "run"), &database).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn kafka_is_trusted_by_the_root_certificates_of_every_distribution() {
    let certificates = Certificates::new("the company's", "127.0.0.1");
    let tls = Some((&certificates).into());
    let kafka = PrivateKafka::start(&KafkaOptions { tls, ..KafkaOptions::default() }).await;
    let database = Database::create(Server::Newest, "trusted").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "trusted");
    topics.create("order", 1, 1, &[]).await;
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    let settings = settings
        .with("sinks.events.kafka.brokers.0", kafka.brokers_of(KafkaListener::Tls))
        .with_kafka_property("security.protocol", "ssl");

    let image = Unpacked::new();
    let check = || {
        let output = image.command(&settings, "check").output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    assert_eq!(check().0, Some(1), "a stranger is trusted");
    for bundle in BUNDLES {
        fs::remove_dir_all(image.root().join("etc")).unwrap();
        image.write(bundle, &fs::read_to_string(certificates.authority()).unwrap());
        let (code, lines) = check();
        assert_eq!(code, Some(0), "{bundle}: {lines}");
    }
}
