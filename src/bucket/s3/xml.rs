//! Reads the XML of responses. Namespaces are ignored, as the AWS SDKs ignore them: Google has its own, and others have none.

use percent_encoding::percent_decode_str;
use xmlparser::{ElementEnd, Reference, Stream, Token, Tokenizer};

/// The keys and prefixes directly below a prefix.
#[derive(Default)]
pub(crate) struct BucketListing {
    pub(crate) keys: Vec<String>,
    pub(crate) prefixes: Vec<String>,
}

/// Parses one page of a listing and its continuation token, if any.
pub(super) fn parse_listing_page(body: &[u8]) -> Option<(BucketListing, Option<String>)> {
    let (mut page, mut token) = (BucketListing::default(), None);
    let (mut is_listing, mut is_encoded, mut is_truncated) = (false, false, None);
    each_element(body, |path, text| match path {
        ["ListBucketResult"] => is_listing = true,
        [_, "Contents", "Key"] => page.keys.push(text),
        [_, "CommonPrefixes", "Prefix"] => page.prefixes.push(text),
        [_, "EncodingType"] => is_encoded = text == "url",
        [_, "IsTruncated"] => is_truncated = Some(matches!(text.trim(), "true" | "1")),
        [_, "NextContinuationToken"] if !text.is_empty() => token = Some(text),
        _ => {}
    })?;
    if is_encoded {
        for name in page.keys.iter_mut().chain(&mut page.prefixes) {
            *name = percent_decode_str(&name.replace('+', " "))
                .decode_utf8_lossy()
                .into_owned();
        }
    }
    match is_truncated {
        _ if !is_listing => None,
        Some(true) if token.is_none() => None,
        Some(false) => Some((page, None)),
        _ => Some((page, token)),
    }
}

/// Returns the text of the element with this name, at any depth.
pub(super) fn element_text(body: &[u8], name: &str) -> Option<String> {
    let mut found = None;
    each_element(body, |path, text| {
        if path.last() == Some(&name) {
            found = Some(text.trim().to_owned());
        }
    })?;
    found
}

/// Calls `visit` at the end of each element, with its path and its text. Fails on a malformed or truncated document.
fn each_element(body: &[u8], mut visit: impl FnMut(&[&str], String)) -> Option<()> {
    let body = String::from_utf8_lossy(body);
    let (mut path, mut content) = (Vec::new(), String::new());
    for token in Tokenizer::from(body.trim_start()) {
        match token.ok()? {
            Token::ElementStart { local, .. } => {
                path.push(local.as_str());
                content.clear();
            }
            Token::ElementEnd {
                end: ElementEnd::Close(..) | ElementEnd::Empty,
                ..
            } => {
                visit(&path, std::mem::take(&mut content));
                path.pop();
            }
            Token::Text { text } => unescape(text.as_str(), &mut content)?,
            Token::Cdata { text, .. } => content.push_str(text.as_str()),
            _ => {}
        }
    }
    path.is_empty().then_some(())
}

fn unescape(text: &str, out: &mut String) -> Option<()> {
    let mut stream = Stream::from(text);
    loop {
        out.push_str(stream.consume_bytes(|_, byte| byte != b'&').as_str());
        if stream.at_end() {
            return Some(());
        }
        let Reference::Char(letter) = stream.consume_reference().ok()? else {
            return None;
        };
        out.push(letter);
    }
}
