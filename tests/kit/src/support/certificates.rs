//! Creates a certificate authority (CA) for one TLS test, and issues server and client certificates
//! as PEM files.
//!
//! The files belong to the server account, so that the tests' servers can read the private keys.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use openssl::pkey::PKey;
use openssl::symm::Cipher;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, PKCS_ECDSA_P256_SHA256, SignatureAlgorithm,
};
use tempfile::TempDir;

use crate::common::process::{chown_to_server_account, server_directory};

/// A CA and one server certificate that it has signed. Dropping this deletes their files.
pub struct Certificates {
    dir: TempDir,
    authority: CertifiedIssuer<'static, KeyPair>,
}

impl Certificates {
    /// Creates a CA with the common name `ca_name`, and a server certificate for `host`.
    pub fn new(ca_name: &str, host: &str) -> Self {
        Self::with_algorithm(ca_name, host, &PKCS_ECDSA_P256_SHA256)
    }

    /// Creates a CA and a server certificate like [`Self::new`], but the CA signs with `algorithm`.
    pub fn with_algorithm(
        ca_name: &str,
        host: &str,
        algorithm: &'static SignatureAlgorithm,
    ) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, ca_name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(algorithm).unwrap();
        let authority = CertifiedIssuer::self_signed(params, key).unwrap();

        let this = Self { dir: server_directory(), authority };
        this.write("ca.pem", &this.authority.pem());
        this.sign("server", CertificateParams::new([host.to_owned()]).unwrap());
        this
    }

    /// Replaces the server's certificate with one for `host` whose parameters `change` has
    /// modified, such as an expired one.
    pub fn reissue_server_certificate(
        &self,
        host: &str,
        change: impl FnOnce(&mut CertificateParams),
    ) {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        change(&mut params);
        self.sign("server", params);
    }

    /// Issues a client certificate with the common name `name`. Returns the paths of the
    /// certificate and of its key.
    pub fn issue_client_certificate(&self, name: &str) -> (PathBuf, PathBuf) {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        self.sign("client", params);
        (self.path("client.pem"), self.path("client.key"))
    }

    /// Writes an encrypted copy of the key from [`Self::issue_client_certificate`], and returns its
    /// path.
    pub fn encrypted_client_key(&self, password: &str) -> PathBuf {
        let key = PKey::private_key_from_pem(&fs::read(self.path("client.key")).unwrap()).unwrap();
        let cipher = Cipher::aes_256_cbc();
        let pem = key.private_key_to_pem_pkcs8_passphrase(cipher, password.as_bytes()).unwrap();
        self.write("encrypted.key", &String::from_utf8(pem).unwrap());
        self.path("encrypted.key")
    }

    pub fn ca_certificate(&self) -> PathBuf {
        self.path("ca.pem")
    }

    /// Returns the path of the server's certificate.
    pub fn certificate(&self) -> PathBuf {
        self.path("server.pem")
    }

    /// Writes the server's key and certificate to one file, as a Java PEM keystore needs them, and
    /// returns its path.
    pub fn pem_keystore(&self) -> PathBuf {
        let text = |path: PathBuf| fs::read_to_string(path).unwrap();
        self.write("both.key", &(text(self.key()) + &text(self.certificate())));
        self.path("both.key")
    }

    /// Returns the path of the server's key, which only root and the account that runs the servers
    /// may read.
    pub fn key(&self) -> PathBuf {
        self.path("server.key")
    }

    /// Issues a certificate with a new key, and writes them to `{name}.pem` and `{name}.key`.
    fn sign(&self, name: &str, params: CertificateParams) {
        let key = KeyPair::generate().unwrap();
        let leaf = params.signed_by(&key, &self.authority).unwrap();
        self.write(&format!("{name}.pem"), &leaf.pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::write(&path, text).unwrap();
        let mode = if name.ends_with(".key") { 0o600 } else { 0o644 };
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        chown_to_server_account(&path);
    }
}
