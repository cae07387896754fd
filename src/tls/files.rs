//! Reading certificates and keys from PEM files. Every error names the file and the cause.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pkcs8::{EncryptedPrivateKeyInfoRef, SecretDocument};
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use x509_cert::der::Decode;
use xxhash_rust::xxh3::Xxh3;

use super::Certificate;
use super::TlsError;
use super::trust::public_key;
use redynamo_base::sort::IndirectSort;
use redynamo_config::{KeyFiles, Secret, TlsConfig, decode};

pub(crate) fn wrong(path: &Path, why: impl Display) -> TlsError {
    TlsError(format!("{}: {why}", path.display()))
}

/// Reads a file and strips indentation, such as that left by pasting it into YAML.
fn text(path: &Path) -> Result<String, TlsError> {
    let unreadable = |error| {
        let why = format!("{error}; check the path, and that this user may read it");
        wrong(path, why)
    };
    let text = decode(&fs::read(path).map_err(unreadable)?);
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

/// Returns the sections of a PEM text whose label ends in `label`, each with the number of its first line.
fn sections<'t>(text: &'t str, label: &'t str) -> impl Iterator<Item = (usize, String)> + 't {
    let mut lines = (1..).zip(text.lines());
    std::iter::from_fn(move || {
        let begins = |line: &str| {
            line.starts_with("-----BEGIN ") && line.trim_end_matches('-').ends_with(label)
        };
        let (number, first) = lines.find(|(_, line)| begins(line))?;
        let mut section = format!("{first}\n");
        for (_, line) in lines.by_ref().filter(|(_, line)| !line.is_empty()) {
            section.extend([line, "\n"]);
            if line.starts_with("-----END ") {
                break;
            }
        }
        Some((number, section))
    })
}

/// Reads the certificates in a PEM file. Fails if there are none.
pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let read = |(line, section): (usize, String)| {
        let certificate = CertificateDer::from_pem_slice(section.as_bytes()).ok();
        let sound =
            certificate.filter(|certificate| webpki::anchor_from_trusted_cert(certificate).is_ok());
        sound.ok_or_else(|| {
            wrong(
                path,
                format!("the certificate that begins in line {line} is damaged or cut off; copy the file again"),
            )
        })
    };
    let all = sections(&text(path)?, "CERTIFICATE")
        .map(read)
        .collect::<Result<Vec<_>, _>>()?;
    if all.is_empty() {
        let why = "the file holds no certificate in PEM form; name a file with 'BEGIN CERTIFICATE'";
        return Err(wrong(path, why));
    }
    Ok(all)
}

fn key(path: &Path, password: Option<&Secret>) -> Result<PrivateKeyDer<'static>, TlsError> {
    let invalid = |why: &str| wrong(path, why);
    let found = sections(&text(path)?, "PRIVATE KEY").next();
    let (line, section) = found.ok_or_else(|| {
        invalid("the file holds no private key in PEM form; name a file with 'PRIVATE KEY'")
    })?;
    let damaged = || {
        invalid(&format!(
            "the key that begins in line {line} is damaged or cut off; copy the file again"
        ))
    };
    let outdated = || {
        invalid("the key is encrypted in an outdated way: convert it with 'openssl pkcs8 -topk8'")
    };
    if section.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(outdated());
    }
    if !section.starts_with("-----BEGIN ENCRYPTED") {
        return PrivateKeyDer::from_pem_slice(section.as_bytes()).map_err(|_| damaged());
    }
    let password = password
        .ok_or_else(|| invalid("the key is encrypted, and no password is set for it; set tls-key-file-pass, or tls-client-key-file-pass"))?;
    let (_, document) = SecretDocument::from_pem(&section).map_err(|_| damaged())?;
    let encrypted =
        EncryptedPrivateKeyInfoRef::try_from(document.as_bytes()).map_err(|_| outdated())?;
    let plain = encrypted
        .decrypt(password.as_str())
        .map_err(|_| invalid("the password does not decrypt the key"))?;
    Ok(PrivateKeyDer::Pkcs8(plain.as_bytes().to_vec().into()))
}

/// Loads a certificate chain and its key. Checks that they match and that the certificate is currently valid.
pub(crate) fn identity(files: &KeyFiles) -> Result<Arc<CertifiedKey>, TlsError> {
    let chain = certificates(&files.certificate)?;
    let key = key(&files.key, files.password.as_ref())?;
    let why = "the key must be RSA of 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519";
    let key = any_supported_type(&key).map_err(|_| wrong(&files.key, why))?;
    let leaf =
        Certificate::from_der(&chain[0]).map_err(|error| wrong(&files.certificate, error))?;
    if key.public_key() != public_key(&leaf) {
        let why = format!(
            "the certificate does not match the key in {}; name the key that it was issued for",
            files.key.display()
        );
        return Err(wrong(&files.certificate, why));
    }
    let validity = leaf.tbs_certificate().validity();
    let (start, end) = (validity.not_before, validity.not_after);
    let now = UnixTime::now().as_secs();
    if end.to_unix_duration().as_secs() < now {
        let why = format!("the certificate expired at {end}; renew it");
        return Err(wrong(&files.certificate, why));
    }
    // Allow a minute of clock skew, so that a newly issued certificate does not prevent startup.
    if start.to_unix_duration().as_secs() > now + 60 {
        let why = format!("the certificate is not valid before {start}; check the clock");
        return Err(wrong(&files.certificate, why));
    }
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// Returns the certificates of `tls-ca-cert-file` and `tls-ca-cert-dir`.
pub(crate) fn authorities(config: &TlsConfig) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let file = config.authority_file.as_deref();
    let mut all = file.map_or(Ok(Vec::new()), certificates)?;
    if let Some(dir) = &config.authority_dir {
        let files = hashed_files(dir).map_err(|error| wrong(dir, error))?;
        if files.is_empty() && all.is_empty() {
            return Err(wrong(
                dir,
                "the directory has no certificates with hashed names: run 'openssl rehash' on it",
            ));
        }
        for file in files {
            all.extend(certificates(&file)?);
        }
    }
    Ok(all)
}

/// Returns the files of a directory that OpenSSL, and so Redis, trusts: those with names like `5ed36f99.0`.
fn hashed_files(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let is_hashed = |path: &PathBuf| {
        let parts = path.file_name().and_then(|it| it.to_str()?.split_once('.'));
        parts.is_some_and(|(hash, nth)| {
            hash.len() == 8 && u32::from_str_radix(hash, 16).is_ok() && nth.parse::<u8>().is_ok()
        })
    };
    let paths = fs::read_dir(dir)?.flatten().map(|entry| entry.path());
    let mut files = Vec::from_iter(paths.filter(|path| is_hashed(path) && path.is_file()));
    files.sort_indirect();
    Ok(files)
}

/// Hashes the contents of all configured TLS files, to detect changes.
pub(crate) fn digest(config: &TlsConfig) -> u128 {
    let identities = config.server.iter().chain(&config.client);
    let own = identities.flat_map(|files| [&files.certificate, &files.key]);
    let hashed = config.authority_dir.as_deref().map(hashed_files);
    let hashed = hashed.and_then(Result::ok).unwrap_or_default();
    let mut digest = Xxh3::new();
    for path in own.chain(&config.authority_file).chain(&hashed) {
        digest.update(&fs::read(path).unwrap_or_default());
    }
    digest.digest128()
}
