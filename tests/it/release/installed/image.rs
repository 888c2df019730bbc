//! Tests the container image without a container engine. The relay runs in a chroot that has only
//! the image's files, as the image's user and with a read-only root file system.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use super::machine::dist_artifact;
use super::{assert_prints_an_event, set_up_outbox};
use crate::support::{
    Certificates, Database, KafkaListener, KafkaOptions, PrivateKafka, Relay, Server, Settings,
    Topics, run_to_end,
};

/// A shell script that imitates a container engine. It mounts the directory `$0` read-only, checks
/// that writing there fails, and runs the `pgoutbox` subcommand `$2` inside it as the user and
/// group `$1`.
const CHROOT_SCRIPT: &str = r#"
    mount --make-rprivate / && mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && ! touch "$0/x" 2>/dev/null &&
    exec chroot --userspec="$1" "$0" /usr/bin/pgoutbox "$2" -c /etc/pgoutbox/pgoutbox.yaml"#;

/// The paths of the CA certificate bundle on Debian, Red Hat and Alpine.
const CA_BUNDLE_PATHS: [&str; 3] =
    ["etc/ssl/certs/ca-certificates.crt", "etc/pki/tls/certs/ca-bundle.crt", "etc/ssl/cert.pem"];

/// The image's file system, extracted into a temporary directory.
struct UnpackedImage {
    dir: TempDir,
    /// The numeric ID of the user that the image runs as.
    user: String,
}

impl UnpackedImage {
    /// Extracts the image. It reads the file as a Docker archive, as `docker load` would.
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let image = dist_artifact("-image.tar");
        let copy = dir.path().join("copy");
        let archive = format!("docker-archive:{}", image.display());
        run_to_end(
            Command::new("skopeo").args(["copy", &archive]).arg(skopeo_directory_reference(&copy)),
        );

        let read_json = |path: PathBuf| -> Value {
            serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap()
        };
        let blob_path =
            |digest: &Value| copy.join(digest.as_str().unwrap().trim_start_matches("sha256:"));
        let manifest = read_json(copy.join("manifest.json"));
        let config = read_json(blob_path(&manifest["config"]["digest"]));
        let user = config["config"]["User"].as_str().unwrap().to_owned();

        let unpacked = Self { dir, user };
        fs::create_dir(unpacked.root()).unwrap();
        let layer = blob_path(&manifest["layers"][0]["digest"]);
        run_to_end(Command::new("tar").arg("-xf").arg(layer).arg("-C").arg(unpacked.root()));
        unpacked
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    /// Writes a file at `path` within the image's file system.
    fn write(&self, path: &str, text: &str) {
        let path = self.root().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Writes `settings` into the image, and returns a command that runs a `pgoutbox` subcommand
    /// there.
    fn command(&self, settings: &Settings, subcommand: &str) -> Command {
        self.write("etc/pgoutbox/pgoutbox.yaml", &settings.text());
        let mut program = Command::new("unshare");
        // The host's environment variables could change which certificates are trusted.
        program.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        program.args(["--mount", "sh", "-c", CHROOT_SCRIPT]).arg(self.root());
        program.arg(format!("{0}:{0}", self.user)).arg(subcommand).stdin(Stdio::null());
        program
    }
}

fn skopeo_directory_reference(path: &Path) -> String {
    format!("dir:{}", path.display())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn the_image_loads_as_oci_and_docker_archive_and_prints_an_event() {
    let oci = format!("oci-archive:{}", dist_artifact("-image.tar").display());
    let copy = TempDir::new().unwrap();
    run_to_end(
        Command::new("skopeo").args(["copy", &oci]).arg(skopeo_directory_reference(copy.path())),
    );

    let image = UnpackedImage::new();
    // The image must not run as root.
    assert_ne!(image.user.parse::<u32>().unwrap(), 0);
    for name in ["LICENSE-APACHE", "LICENSE-MIT", "LICENSES-THIRD-PARTY"] {
        let text = fs::read(image.root().join("usr/share/doc/pgoutbox").join(name)).unwrap();
        assert!(!text.is_empty(), "{name}");
    }

    let (database, settings) = set_up_outbox().await;
    assert_prints_an_event(image.command(&settings, "run"), &database).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-dist"]
async fn kafka_tls_uses_the_ca_bundle_of_each_distribution() {
    let arbitrary_ca_name = "the company's";
    let broker_host = "127.0.0.1";
    let certificates = Certificates::new(arbitrary_ca_name, broker_host);
    let tls = Some((&certificates).into());
    let kafka = PrivateKafka::start(&KafkaOptions { tls, ..KafkaOptions::default() }).await;
    let database = Database::create(Server::Newest, "trusted").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "trusted");
    let partitions = 1;
    let replicas = 1;
    topics.create("order", partitions, replicas, &[]).await;
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    let settings = settings
        .with("sinks.events.kafka.brokers.0", kafka.brokers_of(KafkaListener::Tls))
        .with_kafka_property("security.protocol", "ssl");

    let image = UnpackedImage::new();
    let check = || {
        let output = image.command(&settings, "check").output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    // The broker's certificate is from a private CA, so `check` must reject the broker until a
    // bundle contains that CA.
    let (code_without_ca, _) = check();
    assert_eq!(code_without_ca, Some(1), "`check` did not reject a broker with an unknown CA");

    for bundle in CA_BUNDLE_PATHS {
        // Remove the earlier bundles, so that only the current path can supply the CA. This also
        // deletes the configuration file, which `image.command` writes again for each run.
        fs::remove_dir_all(image.root().join("etc")).unwrap();
        image.write(bundle, &fs::read_to_string(certificates.ca_certificate()).unwrap());
        let (code, lines) = check();
        assert_eq!(code, Some(0), "{bundle}: {lines}");
    }
}
