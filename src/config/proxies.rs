//! Reads the proxy environment variables, such as `https_proxy`, as curl does. Unlike curl, and like the AWS SDKs, it also
//! accepts `HTTP_PROXY` in upper case.

use std::net::IpAddr;

use http::Uri;

use super::texts::Values;
use super::types::Secret;

/// The proxy for each scheme, and the hosts that need none. The URL of a proxy may contain a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxies {
    http: Option<Secret>,
    https: Option<Secret>,
    exempt: String,
}

impl Proxies {
    pub(super) fn read(values: &Values) -> Proxies {
        let get = |name: &str| {
            let upper = values.bucket_variable(&name.to_ascii_uppercase());
            values.bucket_variable(name).or(upper)
        };
        Proxies {
            http: get("http_proxy").or(get("all_proxy")).cloned(),
            https: get("https_proxy").or(get("all_proxy")).cloned(),
            exempt: get("no_proxy")
                .map_or("", Secret::as_str)
                .to_ascii_lowercase(),
        }
    }

    /// The URL of the proxy through which `url` is reached.
    pub fn for_url(&self, url: &Uri) -> Option<&str> {
        let (proxy, port) = match url.scheme_str()? {
            "https" => (&self.https, 443),
            _ => (&self.http, 80),
        };
        let host = url.host()?.to_ascii_lowercase();
        let port = format!(":{}", url.port_u16().unwrap_or(port));
        let is_exempt = self.exempt.split([',', ' ', '\t']).any(|entry| {
            let without_port = entry.strip_suffix(&port);
            covers(entry, &host) || without_port.is_some_and(|entry| covers(entry, &host))
        });
        proxy.as_ref().filter(|_| !is_exempt).map(Secret::as_str)
    }
}

/// Whether an entry of `no_proxy` applies to a host. Wildcards such as `10.*`, which curl lacks, work too.
fn covers(entry: &str, host: &str) -> bool {
    let [entry, host] = [entry, host].map(|text| text.trim_matches(['[', ']']));
    if let Some(end) = entry.strip_prefix('*') {
        return host.ends_with(end);
    }
    if entry.ends_with(['*', '.']) && host.starts_with(entry.trim_end_matches('*')) {
        return true;
    }
    if let Ok(address) = host.parse() {
        return is_in_network(address, entry) == Some(true);
    }
    let below = host
        .trim_end_matches('.')
        .strip_suffix(entry.trim_matches('.'));
    below.is_some_and(|below| below.is_empty() || below.ends_with('.'))
}

fn is_in_network(address: IpAddr, network: &str) -> Option<bool> {
    let Some((base, bits)) = network.split_once('/') else {
        return Some(network.parse() == Ok(address));
    };
    let common = match (address, base.parse().ok()?) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common >= bits.parse::<u32>().ok()?)
}
