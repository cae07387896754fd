//! A throw-away certificate authority, for `redynamo local --tls` and for tests. Its own key is never written.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};
use rustls::pki_types::UnixTime;

/// A certificate authority that exists only in memory and issues certificates as files.
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: PathBuf,
}

impl Authority {
    /// Makes an authority, and writes its certificate to `ca.crt` in `dir`.
    pub fn create(dir: &Path) -> io::Result<Authority> {
        let mut params = params("redynamo throw-away authority", &[], 3650)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let issuer = KeyPair::generate()
            .and_then(|key| CertifiedIssuer::self_signed(params, key))
            .map_err(io::Error::other)?;
        fs::create_dir_all(dir)?;
        fs::write(dir.join("ca.crt"), issuer.pem())?;
        Ok(Authority {
            issuer,
            dir: dir.to_owned(),
        })
    }

    /// Writes `NAME.crt` and `NAME.key`: a certificate for localhost with common name `name`, valid for `days` days.
    pub fn issue(&self, name: &str, days: i64) -> io::Result<()> {
        let mut params = params(name, &["localhost", "127.0.0.1", "::1"], days)?;
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let certificate = params
            .signed_by(&key, &self.issuer)
            .map_err(io::Error::other)?;
        let path = self.dir.join(format!("{name}.key"));
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)?;
        file.write_all(key.serialize_pem().as_bytes())?;
        fs::write(self.dir.join(format!("{name}.crt")), certificate.pem())
    }
}

fn params(name: &str, hosts: &[&str], days: i64) -> io::Result<CertificateParams> {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts).map_err(io::Error::other)?;
    let in_days = |days: i64| {
        let now = UnixTime::now().as_secs();
        date_time_ymd(1970, 1, 1) + Duration::from_secs(now.saturating_add_signed(days * 86_400))
    };
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = in_days(days.min(0) - 1);
    params.not_after = in_days(days);
    Ok(params)
}
