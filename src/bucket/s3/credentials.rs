//! The credentials that sign S3 requests: either a fixed access key, or a role's temporary credentials, which are fetched on
//! first use and then renewed.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use rusty_s3::Credentials;
use ureq::http::Response;
use ureq::{Agent, Body};

use super::{S3Error, agent, error_code, xml};
use redynamo_base::timeouts::storage::{
    CREDENTIAL_RENEWAL_PAUSE, CREDENTIAL_SERVICE_TIMEOUT, METADATA_TIMEOUT,
};
use redynamo_config::{BucketConfig, RoleSource};

#[derive(Debug, thiserror::Error)]
pub(crate) enum RoleError {
    #[error("cannot be reached ({0})")]
    Transport(#[from] ureq::Error),
    #[error("answered {status} {code}")]
    Refused { status: u16, code: String },
    #[error("sent a response without valid credentials")]
    Malformed,
    #[error("needs the token in {}, which cannot be read: {error}", .path.display())]
    TokenFile { path: PathBuf, error: io::Error },
}

pub(super) enum CredentialsProvider {
    Fixed(Credentials),
    Role(Box<IamRole>),
}

pub(super) struct IamRole {
    source: RoleSource,
    agent: Agent,
    cached: Mutex<Option<TemporaryCredentials>>,
}

struct TemporaryCredentials {
    credentials: Credentials,
    renew_at: Instant,
}

impl CredentialsProvider {
    pub(super) fn new(config: &BucketConfig) -> Result<CredentialsProvider, S3Error> {
        if let (Some(key), Some(secret)) = (&config.access_key, &config.secret_key) {
            let (key, secret) = (key.as_str(), secret.as_str());
            return Ok(CredentialsProvider::Fixed(match &config.session_token {
                Some(token) => Credentials::new_with_token(key, secret, token.as_str()),
                None => Credentials::new(key, secret),
            }));
        }
        let source = config.role.clone().ok_or(S3Error::NoCredentials)?;
        // Do not use an HTTP proxy for the container and instance credential services. Their addresses are link-local, so a proxy
        // would fetch the credentials of its own machine.
        let (url, proxies, timeout) = match &source {
            RoleSource::WebIdentity { endpoint, .. } => {
                (endpoint, Some(&config.proxies), CREDENTIAL_SERVICE_TIMEOUT)
            }
            RoleSource::Container { url, .. } => (url, None, CREDENTIAL_SERVICE_TIMEOUT),
            RoleSource::Instance { endpoint } => (endpoint, None, METADATA_TIMEOUT),
        };
        Ok(CredentialsProvider::Role(Box::new(IamRole {
            agent: agent::for_server(url, config, proxies, timeout)?,
            source,
            cached: Mutex::default(),
        })))
    }

    pub(super) fn current(&self) -> Result<Credentials, S3Error> {
        match self {
            CredentialsProvider::Fixed(credentials) => Ok(credentials.clone()),
            CredentialsProvider::Role(role) => role.credentials(),
        }
    }

    /// Discards credentials that the bucket has refused. Returns whether new ones can be fetched.
    pub(super) fn discard(&self) -> bool {
        let CredentialsProvider::Role(role) = self else {
            return false;
        };
        *role.cached.lock() = None;
        true
    }
}

impl IamRole {
    fn credentials(&self) -> Result<Credentials, S3Error> {
        let mut cached = self.cached.lock();
        let issued = match cached.take() {
            None => self.fetch().map_err(|why| self.to_s3_error(why))?,
            Some(issued) if Instant::now() < issued.renew_at => issued,
            // If renewal fails, keep using the old credentials, which may still be valid.
            Some(old) => self.fetch().unwrap_or_else(|_| TemporaryCredentials {
                renew_at: Instant::now() + CREDENTIAL_RENEWAL_PAUSE,
                ..old
            }),
        };
        Ok(cached.insert(issued).credentials.clone())
    }

    fn to_s3_error(&self, why: RoleError) -> S3Error {
        let (service, is_expected) = match self.source {
            RoleSource::WebIdentity { .. } => ("STS", true),
            RoleSource::Container { .. } => ("the container's credential service", true),
            RoleSource::Instance { .. } => ("the instance metadata service", false),
        };
        let is_transient = match why {
            RoleError::Transport(_) => is_expected,
            RoleError::Refused { status, .. } => matches!(status, 429 | 500..),
            RoleError::Malformed | RoleError::TokenFile { .. } => false,
        };
        S3Error::Role {
            service,
            why: Box::new(why),
            is_transient,
        }
    }

    /// Fetches temporary credentials for the role. Rereads token files each time, because Kubernetes rotates them.
    fn fetch(&self) -> Result<TemporaryCredentials, RoleError> {
        let issued = match &self.source {
            RoleSource::WebIdentity {
                endpoint,
                arn,
                session,
                token_file,
            } => {
                let body = response_text(self.agent.post(endpoint).send_form([
                    ("Action", "AssumeRoleWithWebIdentity"),
                    ("Version", "2011-06-15"),
                    ("RoleArn", arn.as_str()),
                    ("RoleSessionName", session.as_str()),
                    ("WebIdentityToken", read_token(token_file)?.as_str()),
                ]))?;
                TemporaryCredentials::from_fields(|name| xml::element_text(body.as_bytes(), name))
            }
            RoleSource::Container {
                url,
                token,
                token_file,
            } => {
                let token = match token_file {
                    Some(file) => Some(read_token(file)?),
                    None => token.as_ref().map(|token| token.as_str().to_owned()),
                };
                let body = self.get(url, "authorization", token.as_deref())?;
                TemporaryCredentials::from_json(&body)
            }
            RoleSource::Instance { endpoint } => {
                let request = self.agent.put(format!("{endpoint}/latest/api/token"));
                let request = request.header("x-aws-ec2-metadata-token-ttl-seconds", "60");
                let token = match response_text(request.send("")) {
                    // Without an IMDSv2 token, fall back to IMDSv1. In a container, the hop limit may drop the token response.
                    Err(RoleError::Refused { status, .. }) if (403..=405).contains(&status) => None,
                    Err(RoleError::Transport(_)) => None,
                    token => Some(token?),
                };
                let get = |role: &str| {
                    let url =
                        format!("{endpoint}/latest/meta-data/iam/security-credentials/{role}");
                    self.get(&url, "x-aws-ec2-metadata-token", token.as_deref())
                };
                TemporaryCredentials::from_json(&get(get("")?.trim())?)
            }
        };
        issued.ok_or(RoleError::Malformed)
    }

    fn get(&self, url: &str, header: &str, token: Option<&str>) -> Result<String, RoleError> {
        let mut request = self.agent.get(url);
        if let Some(token) = token {
            request = request.header(header, token);
        }
        response_text(request.call())
    }
}

impl TemporaryCredentials {
    fn from_json(body: &str) -> Option<TemporaryCredentials> {
        let fields: serde_json::Value = serde_json::from_str(body).ok()?;
        TemporaryCredentials::from_fields(|name| fields.get(name)?.as_str().map(str::to_owned))
    }

    fn from_fields(field: impl Fn(&str) -> Option<String>) -> Option<TemporaryCredentials> {
        let expires: Timestamp = field("Expiration")?.parse().ok()?;
        let seconds =
            u64::try_from(expires.as_second() - Timestamp::now().as_second()).unwrap_or(0);
        Some(TemporaryCredentials {
            credentials: Credentials::new_with_token(
                field("AccessKeyId")?,
                field("SecretAccessKey")?,
                field("Token").or_else(|| field("SessionToken"))?,
            ),
            renew_at: Instant::now().checked_add(Duration::from_secs(seconds / 2))?,
        })
    }
}

fn read_token(path: &Path) -> Result<String, RoleError> {
    match std::fs::read_to_string(path) {
        Ok(token) => Ok(token.trim().to_owned()),
        Err(error) => Err(RoleError::TokenFile {
            path: path.to_owned(),
            error,
        }),
    }
}

fn response_text(response: Result<Response<Body>, ureq::Error>) -> Result<String, RoleError> {
    let (head, mut body) = response?.into_parts();
    let text = body.read_to_string()?;
    if head.status.is_success() {
        return Ok(text);
    }
    let code = error_code(text.as_bytes()).or(head.status.canonical_reason());
    Err(RoleError::Refused {
        status: head.status.as_u16(),
        code: code.unwrap_or_default().to_owned(),
    })
}
