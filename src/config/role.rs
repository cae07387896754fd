//! Selects the source of temporary S3 credentials from the AWS SDKs' environment variables, with the SDKs' precedence.

use std::path::PathBuf;

use super::aws;
use super::texts::Values;
use super::types::Secret;

/// A service that issues the credentials of a role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleSource {
    /// The AWS Security Token Service (STS), which issues credentials in exchange for a Kubernetes service account token.
    WebIdentity {
        /// The URL of STS.
        endpoint: String,
        /// The role to assume.
        arn: String,
        /// The role session name, which appears in the provider's audit log.
        session: String,
        token_file: PathBuf,
    },
    /// Credentials come from the container agent of Amazon ECS or EKS Pod Identity.
    Container {
        /// The URL from which the credentials are fetched.
        url: String,
        /// The `Authorization` header.
        token: Option<Secret>,
        /// A file that holds the `Authorization` header; takes precedence over `token`.
        token_file: Option<PathBuf>,
    },
    /// The instance metadata service of EC2.
    Instance {
        /// The service URL, without a trailing slash.
        endpoint: String,
    },
}

impl RoleSource {
    pub(super) fn read(values: &Values, region: &str) -> Option<RoleSource> {
        let get = |name: &str| values.bucket_variable(name).map(Secret::as_str);
        let is = |name: &str, word: &str| get(name).is_some_and(|it| it.eq_ignore_ascii_case(word));
        if let Some((arn, file)) = get("AWS_ROLE_ARN").zip(get("AWS_WEB_IDENTITY_TOKEN_FILE")) {
            let endpoint = get("AWS_ENDPOINT_URL_STS").or(get("AWS_ENDPOINT_URL"));
            return Some(RoleSource::WebIdentity {
                endpoint: endpoint.map_or_else(|| aws::endpoint("sts", region), str::to_owned),
                arn: arn.to_owned(),
                session: get("AWS_ROLE_SESSION_NAME")
                    .unwrap_or("redynamo")
                    .to_owned(),
                token_file: file.into(),
            });
        }
        let container = get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
            .map(|path| format!("http://169.254.170.2{path}"))
            .or(get("AWS_CONTAINER_CREDENTIALS_FULL_URI").map(str::to_owned));
        if let Some(url) = container {
            return Some(RoleSource::Container {
                url,
                token: values
                    .bucket_variable("AWS_CONTAINER_AUTHORIZATION_TOKEN")
                    .cloned(),
                token_file: get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(PathBuf::from),
            });
        }
        let endpoint = match get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
            _ if is("AWS_EC2_METADATA_DISABLED", "true") => return None,
            Some(endpoint) => endpoint.trim_end_matches('/'),
            None if is("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", "ipv6") => {
                "http://[fd00:ec2::254]"
            }
            None => "http://169.254.169.254",
        };
        Some(RoleSource::Instance {
            endpoint: endpoint.to_owned(),
        })
    }
}
