//! Generates the certificates, keys and certificate revocation lists (CRLs) for the tests that
//! compare the relay with psql.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use openssl::asn1::Asn1Time;
use openssl::bn::BigNum;
use openssl::ec::{EcGroup, EcKey};
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::{PKey, Private};
use openssl::symm::Cipher;
use openssl::x509::extension::{BasicConstraints, SubjectAlternativeName};
use openssl::x509::{X509, X509Name};
use rcgen::{
    CertificateParams, CertificateRevocationListParams, CertifiedIssuer, IsCa, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};
use tempfile::TempDir;

/// The serial number of every issued certificate, so that one CRL entry revokes them all.
const SERIAL: u32 = 7;

/// Describes a leaf certificate, which is that of a server or a client. OpenSSL builds it, because
/// rcgen supports neither X.509 version 1 (`is_version_1`) nor a key on the curve P-521
/// (`is_p521`).
#[derive(Debug, Default)]
pub(super) struct Leaf {
    pub(super) common_name: &'static str,
    /// The subject alternative names, each as `DNS:name` or `IP:address`.
    pub(super) alternatives: &'static [&'static str],
    pub(super) is_version_1: bool,
    pub(super) is_p521: bool,
    pub(super) is_expired: bool,
    /// Whether the subject is that of the CA instead of `common_name`. OpenSSL mistakes such a
    /// certificate for self-signed.
    pub(super) has_issuers_subject: bool,
    /// Whether the certificate is a self-signed CA certificate, as `openssl req -x509` creates it.
    pub(super) is_self_signed: bool,
}

impl Leaf {
    pub(super) fn valid_for_localhost() -> Self {
        Self { common_name: "server", alternatives: &["DNS:localhost"], ..Self::default() }
    }
}

/// A temporary home directory with its own CA.
pub(super) struct TlsFiles {
    home: TempDir,
    authority: CertifiedIssuer<'static, KeyPair>,
}

impl TlsFiles {
    /// Creates a CA, a client certificate for the role `certified` and three CRLs. The client's key
    /// is written in four forms: plain PEM, encrypted with the passphrase `hush`, DER, and
    /// world-readable.
    pub(super) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let this = Self { home: TempDir::new().unwrap(), authority };
        // libpq looks for its default certificates and keys in `~/.postgresql`.
        fs::create_dir(this.expand_home("$/.postgresql")).unwrap();
        this.write("ca.pem", this.authority.pem().as_bytes());

        let key = this.issue("client", &Leaf { common_name: "certified", ..Leaf::default() });
        let encrypted = key.private_key_to_pem_pkcs8_passphrase(Cipher::aes_256_cbc(), b"hush");
        this.write("encrypted.key", &encrypted.unwrap());
        this.write("client.der", &key.private_key_to_der().unwrap());
        // `write` makes every `.pem` file world-readable, so this copy tests a key whose
        // permissions libpq rejects.
        this.copy("client.key", "readable.pem");

        // The last argument is the year in which the CRL expires.
        this.write_crl("empty", &[], 2999);
        this.write_crl("revoked", &[SERIAL], 2999);
        this.write_crl("expired", &[], 2021);
        this
    }

    /// Replaces each `$` in `text` with the path of the home directory.
    pub(super) fn expand_home(&self, text: &str) -> String {
        text.replace('$', self.home.path().to_str().unwrap())
    }

    pub(super) fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.home.path().join(name)).unwrap()
    }

    pub(super) fn copy(&self, from: &str, to: &str) {
        self.write(to, &self.read(from));
    }

    /// Issues a certificate, writes it to `<name>.pem` and its key to `<name>.key`, and returns the
    /// key.
    pub(super) fn issue(&self, name: &str, leaf: &Leaf) -> PKey<Private> {
        let curve = if leaf.is_p521 { Nid::SECP521R1 } else { Nid::X9_62_PRIME256V1 };
        let key = EcKey::generate(&EcGroup::from_curve_name(curve).unwrap()).unwrap();
        let key = PKey::from_ec_key(key).unwrap();
        let mut subject = X509Name::builder().unwrap();
        subject.append_entry_by_nid(Nid::COMMONNAME, leaf.common_name).unwrap();
        let subject = match leaf.has_issuers_subject {
            true => self.ca_certificate().subject_name().to_owned().unwrap(),
            false => subject.build(),
        };
        let not_after = if leaf.is_expired { "20210101000000Z" } else { "29990101000000Z" };

        let mut builder = X509::builder().unwrap();
        // X.509 versions are encoded from zero, so 2 means version 3.
        builder.set_version(if leaf.is_version_1 { 0 } else { 2 }).unwrap();
        let serial = BigNum::from_u32(SERIAL).unwrap().to_asn1_integer().unwrap();
        builder.set_serial_number(&serial).unwrap();
        builder.set_subject_name(&subject).unwrap();
        builder.set_pubkey(&key).unwrap();
        builder.set_not_before(&Asn1Time::from_unix(0).unwrap()).unwrap();
        builder.set_not_after(&Asn1Time::from_str_x509(not_after).unwrap()).unwrap();

        if !leaf.alternatives.is_empty() {
            let mut names = SubjectAlternativeName::new();
            for name in leaf.alternatives {
                match name.split_once(':').unwrap() {
                    ("IP", address) => names.ip(address),
                    (_, name) => names.dns(name),
                };
            }
            let names = names.build(&builder.x509v3_context(None, None)).unwrap();
            builder.append_extension(names).unwrap();
        }

        if leaf.is_self_signed {
            builder.append_extension(BasicConstraints::new().ca().build().unwrap()).unwrap();
            builder.set_issuer_name(&subject).unwrap();
            builder.sign(&key, MessageDigest::sha256()).unwrap();
        } else {
            let signer = PKey::private_key_from_der(&self.authority.key().serialize_der()).unwrap();
            builder.set_issuer_name(self.ca_certificate().subject_name()).unwrap();
            builder.sign(&signer, MessageDigest::sha256()).unwrap();
        }

        self.write(&format!("{name}.pem"), &builder.build().to_pem().unwrap());
        self.write(&format!("{name}.key"), &key.private_key_to_pem_pkcs8().unwrap());
        key
    }

    /// Writes a CRL that revokes `serials` to `<name>.crl`, and to the directory `<name>` in the
    /// layout of `openssl rehash`.
    fn write_crl(&self, name: &str, serials: &[u32], until_year: i32) {
        let this_update = date_time_ymd(2020, 1, 1);
        let revoked = |serial: &u32| RevokedCertParams {
            serial_number: u64::from(*serial).into(),
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update,
            next_update: date_time_ymd(until_year, 1, 1),
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let pem = list.signed_by(&self.authority).unwrap().pem().unwrap();
        self.write(&format!("{name}.crl"), pem.as_bytes());
        fs::create_dir(self.home.path().join(name)).unwrap();
        self.write(
            &format!("{name}/{:08x}.r0", self.ca_certificate().subject_name_hash()),
            pem.as_bytes(),
        );
    }

    fn ca_certificate(&self) -> X509 {
        X509::from_pem(&self.read("ca.pem")).unwrap()
    }

    /// Writes a file. Only `.pem` files are world-readable, because libpq rejects a key that others
    /// can read.
    fn write(&self, name: &str, bytes: &[u8]) {
        let path = self.home.path().join(name);
        fs::write(&path, bytes).unwrap();
        let mode = if name.ends_with(".pem") { 0o644 } else { 0o600 };
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    }
}
