//! Typed backup settings: location, schedule and S3 access.

use std::path::PathBuf;
use std::time::Duration;

use http::Uri;

use super::aws;
use super::proxies::Proxies;
use super::role::RoleSource;
use super::schedule::Schedule;
use super::texts::{Unfit, Values, require};
use super::types::Secret;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupConfig {
    /// The location that all nodes share; `None`: each node uses its data directory.
    pub location: Option<SharedLocation>,
    pub schedule: Option<Schedule>,
    /// How many complete scheduled backups are kept; 0: all.
    pub keep: usize,
    /// Whether `backup-keep` was set explicitly.
    pub keep_is_set: bool,
    /// How far back the archive reaches; `None`: there is none.
    pub archive_keep: Option<Duration>,
}

/// The value of `backup-location`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SharedLocation {
    /// A directory that all nodes have mounted.
    Directory(PathBuf),
    /// An S3-compatible bucket.
    Bucket(Box<BucketConfig>),
}

/// The connection settings of an S3 bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketConfig {
    pub name: String,
    /// The prefix of all object keys: empty, or ending in a slash.
    pub prefix: String,
    /// The URL of the S3-compatible service.
    pub endpoint: String,
    /// The region that requests are signed for.
    pub region: String,
    /// Whether the bucket's name goes into the host name instead of the path.
    pub virtual_host: bool,
    pub access_key: Option<Secret>,
    pub secret_key: Option<Secret>,
    /// The token of temporary credentials.
    pub session_token: Option<Secret>,
    /// The source of temporary credentials, if no key is given.
    pub role: Option<RoleSource>,
    pub proxies: Proxies,
    /// Trusted certificate authorities; `None`: those of the system.
    pub authority_file: Option<PathBuf>,
    /// Bytes in each part of an upload.
    pub part_bytes: usize,
}

impl BackupConfig {
    pub(super) fn read(values: &Values) -> Result<BackupConfig, Unfit> {
        let location = match values.named("backup-location").split_once("://") {
            Some(("s3", path)) => Some(SharedLocation::Bucket(Box::new(BucketConfig::read(
                path, values,
            )?))),
            Some(_) => {
                let why = "must be a directory or s3://BUCKET/PREFIX";
                return Err(Unfit::new("backup-location", why));
            }
            None => values
                .file("backup-location")
                .map(SharedLocation::Directory),
        };
        let schedule = values.optional("backup-schedule");
        let schedule = schedule.as_deref().map(str::parse::<Schedule>).transpose();
        let schedule = schedule.map_err(|why| Unfit::new("backup-schedule", why))?;
        Ok(BackupConfig {
            location,
            schedule,
            keep: values.number("backup-keep")?,
            keep_is_set: values.is_set("backup-keep"),
            archive_keep: parse_duration(values.named("archive-keep")).filter(|it| !it.is_zero()),
        })
    }
}

impl BucketConfig {
    fn read(path: &str, values: &Values) -> Result<BucketConfig, Unfit> {
        let (name, prefix) = path.split_once('/').unwrap_or((path, ""));
        let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let has_dots = path.split('/').any(|part| matches!(part, "." | ".."));
        let is_valid = !name.is_empty() && name.chars().all(plain) && !has_dots;
        let why = "must be s3://BUCKET/PREFIX, without credentials, '.' or '..'";
        require(is_valid, "backup-location", why)?;
        let variable = |name: &&str| Some(values.bucket_variable(name)?.as_str().to_owned());
        let setting = |name, variables: &[&str]| {
            values
                .optional(name)
                .or_else(|| variables.iter().find_map(variable))
        };
        let region = setting("backup-s3-region", &["AWS_REGION", "AWS_DEFAULT_REGION"]);
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint = setting(
            "backup-s3-endpoint",
            &["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"],
        );
        let is_valid = endpoint.as_deref().is_none_or(is_endpoint);
        let why = "must be https://HOST[:PORT] or http://HOST[:PORT]";
        require(is_valid, "backup-s3-endpoint", why)?;
        let virtual_host = match values.named("backup-s3-url-style") {
            // Use path-style URLs for a custom endpoint, and for a bucket name with dots, which Amazon's wildcard TLS certificate
            // does not cover.
            "auto" => endpoint.is_none() && !name.contains('.'),
            style => style == "virtual",
        };
        // Take all S3 credentials from the settings, or else all from the environment. A session token from one source would not
        // match an access key from the other.
        let mut credentials = [
            "backup-s3-access-key",
            "backup-s3-secret-key",
            "backup-s3-session-token",
        ]
        .map(|name| values.secret(name));
        if credentials.iter().all(Option::is_none) {
            credentials = [
                "AWS_ACCESS_KEY_ID",
                "AWS_SECRET_ACCESS_KEY",
                "AWS_SESSION_TOKEN",
            ]
            .map(|name| values.bucket_variable(name).cloned());
        }
        // Use an IAM role only if no static credential is set. Otherwise, incomplete credentials would silently make the node use
        // a different AWS identity.
        let role =
            RoleSource::read(values, &region).filter(|_| credentials.iter().all(Option::is_none));
        let [access_key, secret_key, session_token] = credentials;
        Ok(BucketConfig {
            name: name.to_owned(),
            prefix: prefix
                .split('/')
                .filter(|part| !part.is_empty())
                .flat_map(|part| [part, "/"])
                .collect(),
            endpoint: endpoint.unwrap_or_else(|| aws::endpoint("s3", &region)),
            region,
            virtual_host,
            access_key,
            secret_key,
            session_token,
            role,
            proxies: Proxies::read(values),
            authority_file: values
                .file("backup-s3-ca-cert-file")
                .or(variable(&"AWS_CA_BUNDLE").map(PathBuf::from)),
            part_bytes: values.number("backup-s3-part-size")?,
        })
    }
}

/// The units of a duration: their seconds and names, of which the first is the canonical one.
const UNITS: [(u64, &[&str]); 5] = [
    (7 * 86_400, &["w", "week", "weeks"]),
    (86_400, &["d", "day", "days"]),
    (3600, &["h", "hour", "hours"]),
    (60, &["m", "min", "minute", "minutes"]),
    (1, &["s", "sec", "second", "seconds"]),
];

/// Parses a whole number with a unit, such as `7d` or `90 minutes`. Only 0 needs no unit.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim().to_ascii_lowercase();
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let unit = UNITS.iter().find(|it| it.1.contains(&unit.trim_start()));
    let unit = unit.map(|it| it.0).or((text == "0").then_some(0))?;
    Some(Duration::from_secs(
        u64::from(number.parse::<u32>().ok()?) * unit,
    ))
}

pub(super) fn duration_words(words: &[String], _previous: &str) -> Result<String, String> {
    let duration = parse_duration(&words.join(" "));
    let why = "argument must be a whole number with a unit, such as 7d, 36h or 90m, or 0";
    let seconds = duration.ok_or(why)?.as_secs();
    let fits = UNITS[1..]
        .iter()
        .find(|it| seconds > 0 && seconds.is_multiple_of(it.0));
    let text = fits.map_or("0".to_owned(), |(unit, names)| {
        format!("{}{}", seconds / unit, names[0])
    });
    parse_duration(&text).map(|_| text).ok_or(why.to_owned())
}

fn is_endpoint(text: &str) -> bool {
    let is_http = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    !text.contains('@') && text.parse().is_ok_and(is_http)
}

#[cfg(test)]
mod tests {
    use super::super::Sources;
    use super::*;

    fn bucket(text: &str, environment: &[(&str, &str)]) -> BucketConfig {
        let environment = environment
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect();
        let settings = Sources {
            stdin: Some(text.into()),
            environment,
            ..Sources::default()
        }
        .load()
        .unwrap();
        assert!(!format!("{:?} {:?}", settings.get(&["*"]), settings.config()).contains("hush"));
        match settings.config().backup.location.clone() {
            Some(SharedLocation::Bucket(bucket)) => *bucket,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_duration_needs_a_unit_in_any_usual_spelling() {
        let read =
            |text: &str| duration_words(&Vec::from_iter(text.split(' ').map(Into::into)), "");
        for text in [
            "7d",
            "7D",
            "1w",
            "7 days",
            "168 Hours",
            "10080min",
            "604800s",
        ] {
            assert_eq!(read(text).as_deref(), Ok("7d"), "{text}");
        }
        assert_eq!([read("0"), read("0d")], [Ok("0".into()), Ok("0".into())]);
        for text in [
            "7",
            "",
            "d",
            "-1d",
            "1.5d",
            "1 month",
            "1d 2h",
            "99999999999s",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }

    #[test]
    fn s3_settings_override_aws_variables_and_a_configured_key_ignores_aws_session_token() {
        let environment = [
            ("AWS_REGION", "eu-west-1"),
            ("AWS_ENDPOINT_URL", ""),
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "hush"),
            ("AWS_SESSION_TOKEN", "hush-token"),
        ];
        let amazon = bucket("backup-location s3://b//shop/eu", &environment);
        assert_eq!(
            (&*amazon.endpoint, &*amazon.prefix),
            ("https://s3.eu-west-1.amazonaws.com", "shop/eu/")
        );
        assert!(amazon.virtual_host && amazon.session_token.is_some());
        assert!(!bucket("backup-location s3://b.c", &[]).virtual_host);
        let text = "backup-location s3://b\nbackup-s3-endpoint http://127.0.0.1:9\nbackup-s3-region auto\n\
                    backup-s3-access-key own\nbackup-s3-secret-key hush-own";
        let own = bucket(text, &environment);
        assert_eq!(
            (
                &*own.region,
                &*own.prefix,
                own.virtual_host,
                own.session_token
            ),
            ("auto", "", false, None)
        );
        assert_eq!(own.secret_key.unwrap().as_str(), "hush-own");
    }

    #[test]
    fn s3_and_sts_are_addressed_in_the_partition_of_the_region() {
        for (region, domain) in [
            ("cn-northwest-1", "amazonaws.com.cn"),
            ("eusc-de-east-1", "amazonaws.eu"),
            ("us-iso-east-1", "c2s.ic.gov"),
            ("us-isob-east-1", "sc2s.sgov.gov"),
            ("eu-isoe-west-1", "cloud.adc-e.uk"),
            ("us-isof-south-1", "csp.hci.ic.gov"),
            ("us-gov-west-1", "amazonaws.com"),
        ] {
            let environment = [
                ("AWS_REGION", region),
                ("AWS_ROLE_ARN", "role"),
                ("AWS_WEB_IDENTITY_TOKEN_FILE", "token"),
            ];
            let bucket = bucket("backup-location s3://b", &environment);
            assert_eq!(bucket.endpoint, format!("https://s3.{region}.{domain}"));
            let Some(RoleSource::WebIdentity { endpoint, .. }) = bucket.role else {
                panic!("{:?}", bucket.role);
            };
            assert_eq!(endpoint, format!("https://sts.{region}.{domain}"));
        }
    }

    #[test]
    fn invalid_backup_settings_are_reported_without_secrets() {
        for (text, name) in [
            ("backup-location gs://b", "backup-location"),
            ("backup-location s3://", "backup-location"),
            ("backup-location s3://b/../c", "backup-location"),
            ("backup-location s3://id:hush@b", "backup-location"),
            (
                "backup-location s3://b\nbackup-s3-endpoint localhost:9",
                "backup-s3-endpoint",
            ),
            (
                "backup-location s3://b\nbackup-s3-endpoint http://id:hush@localhost",
                "backup-s3-endpoint",
            ),
            ("backup-schedule nightly", "backup-schedule"),
            ("backup-schedule 0 0 30 2 *", "backup-schedule"),
        ] {
            let error = Sources {
                stdin: Some(text.into()),
                ..Sources::default()
            }
            .load()
            .unwrap_err()
            .to_string();
            assert!(
                error.contains(name) && !error.contains("hush"),
                "{text}: {error}"
            );
        }
    }
}
