//! Minimal HTTP/1 for the admin port: parses request headers and encodes responses, without I/O.
//!
//! Chunked bodies, keep-alive and compression are not supported, since the admin port needs none.

use httparse::Status::{Complete, Partial};

/// The maximum size of the request line and headers, in bytes. nginx passes on as much, and single sign-on fills it with
/// cookies.
pub(super) const MAX_HEAD: usize = 32 * 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRequest<'a> {
    pub(crate) method: &'a str,
    /// The path without the query string.
    pub(crate) path: &'a str,
    headers: Vec<httparse::Header<'a>>,
    /// The length of the request line and headers, after which the body begins.
    pub(super) head_bytes: usize,
}

impl<'a> HttpRequest<'a> {
    /// Returns the first header of that name. One that is not text reads as empty.
    pub(super) fn header(&self, name: &str) -> Option<&'a str> {
        let found = self
            .headers
            .iter()
            .find(|it| it.name.eq_ignore_ascii_case(name))?;
        Some(str::from_utf8(found.value).unwrap_or_default())
    }
}

/// The result of parsing the bytes received so far.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Parsed<'a> {
    /// The request line and headers are complete.
    Whole(HttpRequest<'a>),
    /// More bytes are needed to complete the headers.
    Partial,
    /// The request is rejected with this status, regardless of further input.
    Refused(Status),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Ok,
    BadRequest,
    Unauthorized,
    Forbidden,
    NotFound,
    NotAllowed,
    BodyTooLarge,
    TooLarge,
    Unavailable,
}

impl Status {
    fn line(self) -> &'static str {
        match self {
            Status::Ok => "200 OK",
            Status::BadRequest => "400 Bad Request",
            Status::Unauthorized => "401 Unauthorized",
            Status::Forbidden => "403 Forbidden",
            Status::NotFound => "404 Not Found",
            Status::NotAllowed => "405 Method Not Allowed",
            Status::BodyTooLarge => "413 Content Too Large",
            Status::TooLarge => "431 Request Header Fields Too Large",
            Status::Unavailable => "503 Service Unavailable",
        }
    }
}

/// Parses the request line and headers from the bytes received so far.
pub fn parse(bytes: &[u8]) -> Parsed<'_> {
    // The blank line that ends the headers does not count towards their size limit.
    let head = bytes.get(..MAX_HEAD + 4).unwrap_or(bytes);
    let mut fields = vec![httparse::EMPTY_HEADER; memchr::memchr_iter(b'\n', head).count()];
    let mut request = httparse::Request::new(&mut fields);
    // Skip malformed headers rather than fail a health check.
    let parsed = httparse::ParserConfig::default()
        .ignore_invalid_headers_in_requests(true)
        .parse_request(&mut request, head);
    match (parsed, request.method, request.path) {
        (Ok(Partial), ..) if bytes.len() < MAX_HEAD => Parsed::Partial,
        (Ok(Partial), ..) => Parsed::Refused(Status::TooLarge),
        (Ok(Complete(head_bytes)), Some(method), Some(target))
            if target.starts_with('/') && method.bytes().all(|byte| byte.is_ascii_uppercase()) =>
        {
            let path = target.split_once('?').map_or(target, |(path, _)| path);
            Parsed::Whole(HttpRequest {
                method,
                path,
                headers: request.headers.to_vec(),
                head_bytes,
            })
        }
        _ => Parsed::Refused(Status::BadRequest),
    }
}

/// Encodes a response in plain text. `head_only` omits the body.
pub(super) fn response(status: Status, body: &str, head_only: bool) -> Vec<u8> {
    let headers = "Content-Type: text/plain; version=0.0.4; charset=utf-8\r\n";
    response_with_headers(status, headers, body.as_bytes(), head_only)
}

/// Encodes a response. Each of the `headers` ends with CR LF.
pub(super) fn response_with_headers(
    status: Status,
    headers: &str,
    body: &[u8],
    head_only: bool,
) -> Vec<u8> {
    let required = match status {
        Status::NotAllowed => "Allow: GET, HEAD\r\n",
        Status::Unauthorized => "WWW-Authenticate: Bearer\r\n",
        _ => "",
    };
    let (line, length) = (status.line(), body.len());
    let head = format!(
        "HTTP/1.1 {line}\r\n{headers}Content-Length: {length}\r\nCache-Control: no-store\r\n{required}Connection: close\r\n\r\n"
    );
    [head.as_bytes(), if head_only { &[] } else { body }].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SCRAPE: &str = "GET /metrics?x=1 HTTP/1.1\r\nHost: a:26379\r\nAccept: text/plain\r\n\r\n";

    #[test]
    fn a_request_is_complete_only_after_its_empty_line() {
        for end in 0..SCRAPE.len() {
            assert_eq!(parse(&SCRAPE.as_bytes()[..end]), Parsed::Partial, "{end}");
        }
        let whole = parse(SCRAPE.as_bytes());
        let Parsed::Whole(request) = &whole else {
            panic!()
        };
        assert_eq!(
            (request.method, request.path, request.head_bytes),
            ("GET", "/metrics", SCRAPE.len())
        );
        assert_eq!(
            (request.header("HOST"), request.header("origin")),
            (Some("a:26379"), None)
        );
        assert_eq!(parse(format!("{SCRAPE}and more").as_bytes()), whole);
        assert_eq!(
            parse(b"HEAD / HTTP/1.0\n\n"),
            Parsed::Whole(HttpRequest {
                method: "HEAD",
                path: "/",
                headers: Vec::new(),
                head_bytes: 17
            })
        );
    }

    #[test]
    fn malformed_requests_are_rejected_with_400() {
        let garbage: [&[u8]; 8] = [
            b"\x16\x03\x01\x02\x00",
            b"*1\r\n$4\r\nPING\r\n",
            b"PING\r\n",
            b"GET /\r\n\r\n",
            b"GET / HTTP/2\r\n\r\n",
            b"GET  / HTTP/1.1\r\n\r\n",
            b"get / HTTP/1.1\r\n\r\n",
            b"GET http://x/ HTTP/1.1\r\n\r\n",
        ];
        for bytes in garbage {
            assert_eq!(
                parse(bytes),
                Parsed::Refused(Status::BadRequest),
                "{}",
                String::from_utf8_lossy(bytes)
            );
        }
    }

    #[test]
    fn headers_over_the_size_limit_are_rejected() {
        let request =
            |fields: usize| format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(fields));
        let space = MAX_HEAD - "GET / HTTP/1.1\r\nX: ".len();
        assert!(matches!(parse(request(space).as_bytes()), Parsed::Whole(_)));
        assert_eq!(
            parse(request(space + 1).as_bytes()),
            Parsed::Refused(Status::TooLarge)
        );
        assert_eq!(parse(&[b'A'; MAX_HEAD]), Parsed::Refused(Status::TooLarge));
        assert_eq!(parse(&[b'A'; MAX_HEAD - 1]), Parsed::Partial);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        #[test]
        fn appending_bytes_to_a_complete_or_invalid_http_request_does_not_change_its_parse(bytes: Vec<u8>, cut: prop::sample::Index) {
            let cut = cut.index(bytes.len() + 1);
            match parse(&bytes[..cut]) {
                Parsed::Partial => {}
                early => prop_assert_eq!(parse(&bytes), early),
            }
        }
    }

    #[test]
    fn a_response_has_content_length_and_connection_close() {
        let text = String::from_utf8(response(Status::Ok, "ok\n", false)).unwrap();
        assert!(
            text.starts_with("HTTP/1.1 200 OK\r\n")
                && text.ends_with("\r\nConnection: close\r\n\r\nok\n")
        );
        assert!(text.contains("\r\nContent-Length: 3\r\n"));
        let head = String::from_utf8(response(Status::NotAllowed, "no", true)).unwrap();
        assert!(
            head.ends_with("\r\n\r\n")
                && head.contains("Content-Length: 2\r\n")
                && head.contains("Allow: GET, HEAD")
        );
    }
}
