//! Minimal HTTP/1 for the admin port: parses request headers and encodes responses, without I/O.
//!
//! Request bodies, keep-alive and compression are not supported, since the admin port needs none.

use httparse::Status::{Complete, Partial};

/// The maximum size of the request line and headers, in bytes.
pub(crate) const MAX_HEAD: usize = 8 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpRequest<'a> {
    pub method: &'a str,
    /// The path without the query string.
    pub path: &'a str,
}

/// The result of parsing the bytes received so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
    NotFound,
    NotAllowed,
    TooLarge,
    Unavailable,
}

impl Status {
    fn line(self) -> &'static str {
        match self {
            Status::Ok => "200 OK",
            Status::BadRequest => "400 Bad Request",
            Status::NotFound => "404 Not Found",
            Status::NotAllowed => "405 Method Not Allowed",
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
    // No header is used, so tolerate malformed headers rather than fail a health check.
    let parsed = httparse::ParserConfig::default()
        .ignore_invalid_headers_in_requests(true)
        .parse_request(&mut request, head);
    match (parsed, request.method, request.path) {
        (Ok(Partial), ..) if bytes.len() < MAX_HEAD => Parsed::Partial,
        (Ok(Partial), ..) => Parsed::Refused(Status::TooLarge),
        (Ok(Complete(_)), Some(method), Some(target))
            if target.starts_with('/') && method.bytes().all(|byte| byte.is_ascii_uppercase()) =>
        {
            let path = target.split_once('?').map_or(target, |(path, _)| path);
            Parsed::Whole(HttpRequest { method, path })
        }
        _ => Parsed::Refused(Status::BadRequest),
    }
}

/// Encodes a response. `head_only` omits the body.
pub(crate) fn response(status: Status, body: &str, head_only: bool) -> Vec<u8> {
    let allow = if status == Status::NotAllowed {
        "Allow: GET, HEAD\r\n"
    } else {
        ""
    };
    let mut out = format!(
        "HTTP/1.1 {}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\nContent-Length: {}\r\n\
         Cache-Control: no-store\r\n{allow}Connection: close\r\n\r\n",
        status.line(),
        body.len()
    );
    if !head_only {
        out.push_str(body);
    }
    out.into_bytes()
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
        let whole = Parsed::Whole(HttpRequest {
            method: "GET",
            path: "/metrics",
        });
        assert_eq!(parse(SCRAPE.as_bytes()), whole);
        assert_eq!(parse(format!("{SCRAPE}and more").as_bytes()), whole);
        assert_eq!(
            parse(b"HEAD / HTTP/1.0\n\n"),
            Parsed::Whole(HttpRequest {
                method: "HEAD",
                path: "/"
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
