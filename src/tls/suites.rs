//! Parses `tls-protocols`, `tls-ciphersuites` and `tls-ciphers`, which use OpenSSL's syntax. Entries that rustls does not support
//! (versions before 1.2, CBC, key exchange without forward secrecy) are ignored, provided that a supported one remains.

use rustls::SupportedCipherSuite;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite as suite;

use super::TlsError;

/// Returns the `ring` crypto provider. It lacks post-quantum key exchange; aws-lc has that, but is a far larger C library to
/// build.
#[allow(deprecated, reason = "rustls marks ring so for that lack alone")]
pub(crate) fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Returns the cipher suites that the settings enable, in order of preference. A TLS version without suites is disabled.
pub(crate) fn chosen(
    protocols: &str,
    for_13: &str,
    for_12: &str,
) -> Result<Vec<SupportedCipherSuite>, TlsError> {
    let mut suites = Vec::new();
    for version in or(protocols, "TLSv1.3 TLSv1.2").split_whitespace() {
        match version.to_ascii_lowercase().as_str() {
            "tlsv1.3" => suites.extend(select("tls-ciphersuites", for_13, &of_13())?),
            "tlsv1.2" => suites.extend(select("tls-ciphers", for_12, &of_12())?),
            "tlsv1" | "tlsv1.1" => {}
            _ => {
                return Err(TlsError(format!(
                    "tls-protocols: '{version}' is neither TLSv1.2 nor TLSv1.3"
                )));
            }
        }
    }
    if suites.is_empty() {
        let why = "tls-protocols must have TLSv1.2 or TLSv1.3";
        return Err(TlsError(why.into()));
    }
    Ok(suites)
}

fn or<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

type Named = (&'static str, SupportedCipherSuite);

fn of_13() -> [Named; 3] {
    [
        ("TLS_AES_256_GCM_SHA384", suite::TLS13_AES_256_GCM_SHA384),
        (
            "TLS_CHACHA20_POLY1305_SHA256",
            suite::TLS13_CHACHA20_POLY1305_SHA256,
        ),
        ("TLS_AES_128_GCM_SHA256", suite::TLS13_AES_128_GCM_SHA256),
    ]
}

fn of_12() -> [Named; 6] {
    [
        (
            "ECDHE-ECDSA-AES256-GCM-SHA384",
            suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
        ),
        (
            "ECDHE-RSA-AES256-GCM-SHA384",
            suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
        ),
        (
            "ECDHE-ECDSA-CHACHA20-POLY1305",
            suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        ),
        (
            "ECDHE-RSA-CHACHA20-POLY1305",
            suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        ),
        (
            "ECDHE-ECDSA-AES128-GCM-SHA256",
            suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        ),
        (
            "ECDHE-RSA-AES128-GCM-SHA256",
            suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        ),
    ]
}

/// Returns whether the OpenSSL cipher keyword `word` matches the suite `name`.
fn stands_for(word: &str, name: &str) -> bool {
    match word {
        "DEFAULT" | "ALL" | "HIGH" | "TLSv1.2" | "ECDHE" | "EECDH" | "ECDH" | "kECDHE"
        | "kEECDH" => true,
        "AES" | "AES128" | "AES256" | "CHACHA20" | "ECDSA" => name.contains(word),
        "AESGCM" => name.contains("GCM"),
        "aRSA" | "aECDSA" => name.contains(&word[1..]),
        _ => word == name,
    }
}

/// Evaluates a cipher list as in ciphers(1): `-` removes, `!` removes permanently, `+` moves to the end, and `A+B` must match
/// both.
fn select(
    setting: &str,
    list: &str,
    known: &[Named],
) -> Result<Vec<SupportedCipherSuite>, TlsError> {
    let mut possible = known.to_vec();
    let mut chosen: Vec<Named> = Vec::new();
    for item in or(list, "DEFAULT").split([':', ',', ' ', '@']) {
        let is_meant = |(name, _): &Named| {
            item.trim_start_matches(['!', '-', '+'])
                .split('+')
                .all(|word| stands_for(word, name))
        };
        if item.starts_with(['!', '-']) {
            chosen.retain(|suite| !is_meant(suite));
            possible.retain(|suite| item.starts_with('-') || !is_meant(suite));
        } else if item.starts_with('+') {
            chosen.sort_by_key(is_meant);
        } else {
            let mut new = possible.clone();
            new.retain(|suite| is_meant(suite) && !chosen.contains(suite));
            chosen.extend(new);
        }
    }
    if chosen.is_empty() {
        let names: Vec<&str> = known.iter().map(|(name, _)| *name).collect();
        let why = format!("{setting} must leave at least one of {}", names.join(":"));
        return Err(TlsError(why));
    }
    Ok(chosen.into_iter().map(|(_, suite)| suite).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openssl_cipher_lists_select_and_order_suites() {
        for (list, expected) in [
            ("DEFAULT:!MEDIUM", &[0, 1, 2, 3, 4, 5][..]),
            ("HIGH:!aNULL:!CHACHA20:CHACHA20:+AES256", &[4, 5, 0, 1]),
            (
                "EECDH+AESGCM+aRSA:-AES256:AES256-SHA:ECDHE-RSA-AES256-GCM-SHA384",
                &[5, 1],
            ),
        ] {
            let expected: Vec<_> = expected.iter().map(|at| of_12()[*at].1).collect();
            assert_eq!(chosen("TLSv1.1 tlsv1.2", "", list), Ok(expected), "{list}");
        }
    }

    #[test]
    fn a_setting_that_enables_no_cipher_suite_is_named_in_the_error() {
        for (protocols, for_13, for_12, named) in [
            ("TLSv1.1", "", "", "tls-protocols"),
            ("SSLv3", "", "", "tls-protocols"),
            ("", "TLS_AES_128_CCM_SHA256", "", "tls-ciphersuites "),
            ("", "", "AES128-SHA256", "tls-ciphers "),
        ] {
            assert!(
                chosen(protocols, for_13, for_12)
                    .unwrap_err()
                    .0
                    .starts_with(named)
            );
        }
    }
}
