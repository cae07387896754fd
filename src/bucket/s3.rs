//! Requests to an S3-compatible service: signed by `rusty-s3`, sent by `ureq`, and retried after transient errors.
//!
//! A signed URL grants access, and some services quote the request in their errors. So errors carry no URL, and of a
//! response only its status and error code.

mod agent;
mod credentials;
mod xml;

use std::io;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use rusty_s3::{Credentials, S3Action, UrlStyle};
use ureq::Agent;
use ureq::http::request::Builder;
use ureq::http::{Method, Request, Response};

use self::credentials::{CredentialsProvider, RoleError};
use self::xml::BucketListing;
use redynamo_base::timeouts::storage::{S3_BACKOFF_MS, S3_REQUEST_TIMEOUT};
use redynamo_config::BucketConfig;
use redynamo_tls::certificate_refusal;

/// Bytes of an object that one request fetches.
const RANGE_BYTES: u64 = 4 << 20;
const MAX_RESPONSE_BYTES: u64 = 2 * RANGE_BYTES;

#[derive(Debug, thiserror::Error)]
pub(super) enum S3Error {
    #[error(
        "no credentials for the bucket: set backup-s3-access-key and backup-s3-secret-key, or AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY"
    )]
    NoCredentials,
    #[error(
        "no credentials for the bucket: {service} {why}; check the role, or set backup-s3-access-key and backup-s3-secret-key"
    )]
    Role {
        service: &'static str,
        why: Box<RoleError>,
        is_transient: bool,
    },
    #[error(
        "no certificate authority could be read: check backup-s3-ca-cert-file, or install the system's"
    )]
    NoAuthorities,
    #[error(
        "backup-s3-endpoint, backup-s3-url-style and the bucket's name do not make a valid URL"
    )]
    Url,
    #[error("the bucket cannot be reached: {0}")]
    Transport(String),
    #[error("TLS with the bucket failed: {0}")]
    Tls(String),
    #[error("the bucket answered {status} {code}{}", error_advice(*.status, .code))]
    Refused { status: u16, code: String },
    #[error("the response has no valid {0}: check backup-s3-endpoint")]
    Malformed(&'static str),
}

fn error_advice(status: u16, code: &str) -> &'static str {
    match (status, code) {
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
            ": check the access key and the secret key"
        }
        (_, "ExpiredToken" | "InvalidToken") => ": renew the session token",
        (_, "NoSuchBucket") => ": create the bucket, or check backup-location",
        (300..=399, _) | (_, "AuthorizationQueryParametersError") => {
            ": check backup-s3-region and backup-s3-endpoint"
        }
        (401 | 403, _) => ": check the credentials, their permissions and this machine's clock",
        _ => "",
    }
}

impl S3Error {
    fn has_code(&self, wanted: &str) -> bool {
        matches!(self, S3Error::Refused { code, .. } if code == wanted)
    }

    fn is_transient(&self) -> bool {
        match self {
            S3Error::Transport(_) => true,
            S3Error::Role { is_transient, .. } => *is_transient,
            S3Error::Refused { status, code } => {
                matches!(status, 200 | 408 | 429 | 500 | 502..=504)
                    || matches!(code.as_str(), "RequestTimeout" | "BadDigest")
            }
            _ => false,
        }
    }

    /// Returns whether the error may mean that the credentials expired. Some services report an expired temporary key as invalid.
    fn may_be_expired_credentials(&self) -> bool {
        self.has_code("ExpiredToken")
            || self.has_code("InvalidToken")
            || self.has_code("TokenRefreshRequired")
            || self.has_code("InvalidAccessKeyId")
    }
}

impl From<ureq::Error> for S3Error {
    fn from(error: ureq::Error) -> S3Error {
        match error {
            ureq::Error::BadUri(_) | ureq::Error::Http(_) => S3Error::Url,
            ureq::Error::Rustls(error) => S3Error::Tls(error.to_string()),
            ureq::Error::Io(error) => certificate_refusal(&error)
                .map_or_else(|| S3Error::Transport(error.to_string()), S3Error::Tls),
            error => S3Error::Transport(error.to_string()),
        }
    }
}

impl From<S3Error> for io::Error {
    fn from(error: S3Error) -> io::Error {
        let kind = if error.has_code("NoSuchKey") {
            io::ErrorKind::NotFound
        } else {
            io::ErrorKind::Other
        };
        io::Error::new(kind, error)
    }
}

type Result<T> = std::result::Result<T, S3Error>;

/// Builds a request. It is called for each attempt, since the credentials may have been renewed.
type Sign<'a> = &'a dyn Fn(Option<&Credentials>) -> Builder;

pub(super) struct Client {
    agent: Agent,
    bucket: rusty_s3::Bucket,
    credentials: CredentialsProvider,
}

impl Client {
    pub(super) fn new(config: &BucketConfig) -> Result<Client> {
        let credentials = CredentialsProvider::new(config)?;
        let style = if config.virtual_host {
            UrlStyle::VirtualHost
        } else {
            UrlStyle::Path
        };
        let endpoint = config.endpoint.parse().map_err(|_| S3Error::Url)?;
        let bucket =
            rusty_s3::Bucket::new(endpoint, style, config.name.clone(), config.region.clone())
                .map_err(|_| S3Error::Url)?;
        let url = bucket.base_url().as_str();
        let agent = agent::for_server(url, config, Some(&config.proxies), S3_REQUEST_TIMEOUT)?;
        Ok(Client {
            agent,
            bucket,
            credentials,
        })
    }

    /// Lists the keys and prefixes directly below `prefix`.
    pub(super) fn list(&self, prefix: &str) -> Result<BucketListing> {
        let (mut all, mut tokens) = (BucketListing::default(), Vec::<String>::new());
        loop {
            let response = self.send(&[], &|credentials| {
                let mut action = self.bucket.list_objects_v2(credentials);
                action.with_prefix(prefix);
                action.with_delimiter("/");
                if let Some(token) = tokens.last() {
                    action.with_continuation_token(token.as_str());
                }
                signed_request(action)
            })?;
            let (page, token) =
                xml::parse_listing_page(response.body()).ok_or(S3Error::Malformed("listing"))?;
            all.keys.extend(page.keys);
            all.prefixes.extend(page.prefixes);
            match token {
                None => return Ok(all),
                Some(token) if tokens.contains(&token) => {
                    return Err(S3Error::Malformed("continuation token"));
                }
                Some(token) => tokens.push(token),
            }
        }
    }

    /// Fetches one range of an object, starting at `offset`. Also returns the next offset if more data may follow.
    pub(super) fn get(&self, key: &str, offset: u64) -> Result<(Vec<u8>, Option<u64>)> {
        let range = format!("bytes={offset}-{}", offset + RANGE_BYTES - 1);
        let response = self.send(&[], &|credentials| {
            signed_request(self.bucket.get_object(credentials, key)).header("range", &range)
        });
        let response = match response {
            // Status 416 (Range Not Satisfiable) means that the object ends at `offset`, so nothing is left to read.
            Err(S3Error::Refused { status: 416, .. }) => return Ok((Vec::new(), None)),
            response => response?,
        };
        if offset > 0 && response.status() != 206 {
            return Err(S3Error::Malformed("range"));
        }
        let bytes = response.into_body();
        let rest = (bytes.len() as u64 == RANGE_BYTES).then_some(offset + RANGE_BYTES);
        Ok((bytes, rest))
    }

    pub(super) fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        self.send(bytes, &|credentials| {
            sign_with_checksum(self.bucket.put_object(credentials, key), bytes)
        })
        .map(drop)
    }

    pub(super) fn delete(&self, key: &str) -> Result<()> {
        let response = self.send(&[], &|credentials| {
            signed_request(self.bucket.delete_object(credentials, key))
        });
        match response {
            Err(error) if error.has_code("NoSuchKey") => Ok(()),
            response => response.map(drop),
        }
    }

    /// Begins a multipart upload and returns its id.
    pub(super) fn begin_upload(&self, key: &str) -> Result<String> {
        let response = self.send(&[], &|credentials| {
            signed_request(self.bucket.create_multipart_upload(credentials, key))
        })?;
        xml::element_text(response.body(), "UploadId").ok_or(S3Error::Malformed("upload id"))
    }

    /// Uploads a part and returns its ETag.
    pub(super) fn put_part(
        &self,
        key: &str,
        upload: &str,
        number: u16,
        bytes: &[u8],
    ) -> Result<String> {
        let response = self.send(bytes, &|credentials| {
            let action = self.bucket.upload_part(credentials, key, number, upload);
            sign_with_checksum(action, bytes)
        })?;
        let header = response.headers().get("etag");
        let etag = header.and_then(|etag| etag.to_str().ok());
        etag.map(str::to_owned).ok_or(S3Error::Malformed("ETag"))
    }

    pub(super) fn complete_upload(&self, key: &str, upload: &str, etags: &[String]) -> Result<()> {
        let (bucket, etags) = (&self.bucket, || etags.iter().map(String::as_str));
        let body = bucket
            .complete_multipart_upload(None, key, upload, etags())
            .body()
            .map_err(|_| S3Error::Malformed("ETag"))?;
        let response = self.send(body.as_bytes(), &|credentials| {
            signed_request(bucket.complete_multipart_upload(credentials, key, upload, etags()))
        });
        match response {
            // If the upload is gone but the object exists, assume that an earlier attempt completed the upload and its response
            // was lost.
            Err(error) if error.has_code("NoSuchUpload") && self.get(key, 0).is_ok() => Ok(()),
            response => response.map(drop),
        }
    }

    /// Aborts a multipart upload. Does not retry, since the failed upload has usually exhausted its retries already.
    pub(super) fn abort_upload(&self, key: &str, upload: &str) -> Result<()> {
        self.send_once(&[], &|credentials| {
            signed_request(self.bucket.abort_multipart_upload(credentials, key, upload))
        })
        .map(drop)
    }

    fn send(&self, body: &[u8], sign: Sign) -> Result<Response<Vec<u8>>> {
        let mut renewed = false;
        for pause in S3_BACKOFF_MS {
            match self.send_once(body, sign) {
                Err(error)
                    if error.may_be_expired_credentials()
                        && !renewed
                        && self.credentials.discard() =>
                {
                    renewed = true
                }
                Err(error) if error.is_transient() => {
                    std::thread::sleep(Duration::from_millis(pause))
                }
                outcome => return outcome,
            }
        }
        self.send_once(body, sign)
    }

    fn send_once(&self, body: &[u8], sign: Sign) -> Result<Response<Vec<u8>>> {
        let request = sign(Some(&self.credentials.current()?));
        let is_post = request.method_ref() == Some(&Method::POST);
        let response = if is_post || request.method_ref() == Some(&Method::PUT) {
            self.agent
                .run(request.body(body).map_err(|_| S3Error::Url)?)?
        } else {
            self.agent
                .run(request.body(()).map_err(|_| S3Error::Url)?)?
        };
        let (head, body) = response.into_parts();
        let body = body
            .into_with_config()
            .limit(MAX_RESPONSE_BYTES)
            .read_to_vec()?;
        // Completing an upload can fail after the status 200 has been sent.
        let failed_late = is_post && error_code(&body).is_some();
        if failed_late || !head.status.is_success() {
            let code = error_code(&body).or(head.status.canonical_reason());
            return Err(S3Error::Refused {
                status: head.status.as_u16(),
                code: code.unwrap_or_default().to_owned(),
            });
        }
        Ok(Response::from_parts(head, body))
    }
}

fn error_code(body: &[u8]) -> Option<&str> {
    let (_, rest) = str::from_utf8(body).ok()?.split_once("<Code>")?;
    let (code, _) = rest.split_once("</Code>")?;
    (code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_graphic())).then_some(code)
}

fn signed_request<'a, A: S3Action<'a>>(action: A) -> Builder {
    Request::builder()
        .method(A::METHOD.to_str())
        .uri(action.sign(S3_REQUEST_TIMEOUT).as_str())
}

/// Signs a request with a body checksum, which Object Lock requires. More services support `Content-MD5` than the newer headers.
fn sign_with_checksum<'a>(mut action: impl S3Action<'a>, body: &[u8]) -> Builder {
    let checksum = BASE64_STANDARD.encode(Md5::digest(body));
    action.headers_mut().insert("content-md5", checksum.clone());
    signed_request(action).header("content-md5", checksum)
}
