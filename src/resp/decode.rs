//! Decodes requests from a connection's buffer: incrementally, within limits, and without copying arguments.
//!
//! The decoder resumes where it stopped, so a fragmented request costs no more than a complete one. It allocates nothing for a
//! length or count that is only declared. Check order, leniency and error messages follow Redis 7.2: any two bytes are skipped
//! after a bulk string, arrays with a count below one are ignored, and a NUL byte hides the line end until the line is too long.
//!
//! As in Redis, the only RESP type accepted from clients is an array of bulk strings, so requests never nest.
//!
//! The redis-protocol crate has no inline commands or limits, and overflows its stack on nested arrays, so it does not
//! decode requests. `benches/resp.rs` also finds it slower: 391 ns for a `GET` against 164, and 497 against 137 for a `SET`.

mod counting;

use self::counting::Counting;
use super::inline;
use bytes::{Buf, Bytes, BytesMut};
use memchr::memchr2;
use redynamo_base::limits::{
    MAX_ARGUMENTS, MAX_ARGUMENTS_UNAUTHENTICATED, MAX_BULK_UNAUTHENTICATED, MAX_INLINE_BYTES,
};
use redynamo_base::memory::{Budget, COUNTED_FROM, NO_MEMORY};
use redynamo_base::num::parse_i64;
use smallvec::SmallVec;
use std::sync::Arc;

/// A request: the command name and its arguments. Never empty. Each item is a slice that keeps the read buffer alive, so copy any
/// data that outlives the request.
pub type Arguments = SmallVec<Bytes, 4>;

/// The minimum buffer growth for an incomplete bulk string, in bytes. Equal to Redis' read size.
const READ_BYTES: usize = 16 * 1024;

/// The maximum number of arguments on the decoder's fast path, enough for an `MSET` of eleven keys.
const ORDINARY_ARGUMENTS: usize = 24;

/// Size limits for client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Longest argument, in bytes; Redis' `proto-max-bulk-len`.
    pub max_bulk: usize,
    /// The maximum number of arguments in a request.
    pub max_arguments: usize,
    /// Longest line: an inline request, or the header of an array or bulk. In bytes.
    pub max_inline: usize,
    /// Whether the client has authenticated or does not need to. Unauthenticated clients have lower limits.
    pub authenticated: bool,
}

impl Default for Limits {
    /// Redis' defaults, for a client that need not authenticate.
    fn default() -> Self {
        Limits {
            max_bulk: 512 * 1024 * 1024,
            max_arguments: MAX_ARGUMENTS,
            max_inline: MAX_INLINE_BYTES,
            authenticated: true,
        }
    }
}

impl Limits {
    /// Returns the maximum argument count and argument length for this client.
    #[inline]
    fn ordinary(&self) -> (usize, usize) {
        if self.authenticated {
            (self.max_arguments, self.max_bulk)
        } else {
            (
                self.max_arguments.min(MAX_ARGUMENTS_UNAUTHENTICATED),
                self.max_bulk.min(MAX_BULK_UNAUTHENTICATED),
            )
        }
    }
}

/// Why a client's input is not a valid request. The caller sends [`ProtocolError::reply`] and closes the connection, because the
/// remaining input cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// An array's count is not a number, or is too large.
    #[error("Protocol error: invalid multibulk length")]
    InvalidCount,
    /// An array's count is too large for a client that has not authenticated.
    #[error("Protocol error: unauthenticated multibulk length")]
    UnauthenticatedCount,
    /// A bulk string's length is not a number, is negative, or is too large.
    #[error("Protocol error: invalid bulk length")]
    InvalidLength,
    /// A bulk's length is too large for a client that has not authenticated.
    #[error("Protocol error: unauthenticated bulk length")]
    UnauthenticatedLength,
    /// An array item is not a bulk string. Holds the item's first byte.
    #[error("Protocol error: expected '$', got '{}'", char::from(*.0))]
    ExpectedBulk(u8),
    /// An array header exceeds the line length limit.
    #[error("Protocol error: too big mbulk count string")]
    CountTooLong,
    /// A bulk string header exceeds the line length limit.
    #[error("Protocol error: too big bulk count string")]
    LengthTooLong,
    /// An inline request exceeds the line length limit.
    #[error("Protocol error: too big inline request")]
    InlineTooLong,
    /// Quotes of an inline request that are not closed.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// The request exceeds the memory budget. This is the only error that leaves the connection open.
    #[error("{NO_MEMORY}")]
    NoMemory,
}

impl ProtocolError {
    /// Returns the error reply with its code and without CR LF. It matches Redis byte for byte, even when it quotes a non-text
    /// byte.
    pub fn reply(&self) -> Bytes {
        match self {
            ProtocolError::ExpectedBulk(b'\r' | b'\n') => ProtocolError::ExpectedBulk(b' ').reply(),
            ProtocolError::ExpectedBulk(byte) => {
                let start: &[u8] = b"ERR Protocol error: expected '$', got '";
                [start, &[*byte, b'\'']].concat().into()
            }
            ProtocolError::NoMemory => NO_MEMORY.into(),
            other => format!("ERR {other}").into(),
        }
    }
}

/// Decodes the requests of one connection.
#[derive(Debug, Default)]
pub struct Decoder {
    limits: Limits,
    /// The number of arguments still missing from the current request; 0 between requests.
    missing: usize,
    /// The length of the current bulk string, once its header has been read.
    bulk: Option<usize>,
    /// The number of leading buffer bytes already searched for the line end.
    searched: usize,
    /// The arguments of the current request received so far.
    arguments: Arguments,
    /// The total length of `arguments`, in bytes.
    held: usize,
    counting: Counting,
    failed: Option<ProtocolError>,
}

impl Decoder {
    pub fn new(limits: Limits) -> Self {
        Decoder {
            limits,
            ..Decoder::default()
        }
    }

    /// Changes the limits from the next header on, after AUTH, RESET or CONFIG SET.
    pub fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Sets the memory budget to which large requests are charged.
    pub fn set_budget(&mut self, budget: Arc<Budget>) {
        self.counting.budget = budget;
    }

    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns the memory held by the arguments of an incomplete request, including overhead. The caller adds the buffer's length
    /// and enforces `client-query-buffer-limit`.
    #[inline]
    pub fn held(&self) -> usize {
        self.held
            .saturating_add(self.counting.held())
            .saturating_add(self.arguments.len().saturating_mul(size_of::<Bytes>()))
    }

    /// Removes the next request from `buffer`, or returns `None` if more bytes are needed. Call it until it returns `None`,
    /// because one read may hold many requests. The decoder grows the buffer as a bulk string arrives, so the caller need only
    /// reserve space for a normal read.
    ///
    /// # Errors
    /// Every later call returns the same [`ProtocolError`], except after [`ProtocolError::NoMemory`].
    #[inline]
    pub fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<Arguments>, ProtocolError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        if let Some(arguments) = self.decode_ordinary(buffer) {
            return Ok(Some(arguments));
        }
        self.advance(buffer).inspect_err(|&error| match error {
            ProtocolError::NoMemory => (self.arguments, self.held) = (Arguments::new(), 0),
            error => self.failed = Some(error),
        })
    }

    /// Fast path: decodes the next request if it is small and complete. Leaves all other input, including errors, to
    /// [`Decoder::decode`].
    #[inline]
    pub fn decode_ordinary(&mut self, buffer: &mut BytesMut) -> Option<Arguments> {
        if self.missing > 0 || self.failed.is_some() || self.counting.is_refused() {
            return None;
        }
        let mut spans = [(0, 0); ORDINARY_ARGUMENTS];
        let (spans, len) = self.ordinary(buffer, &mut spans)?;
        self.searched = 0;
        let mut request = buffer.split_to(len).freeze();
        let mut arguments = Arguments::with_capacity(spans.len());
        let (&(begin, end), others) = spans.split_last()?;
        for &(begin, end) in others {
            arguments.push(request.slice(usize::from(begin)..usize::from(end)));
        }
        // The last argument takes over the request's reference to the buffer, which saves two atomic operations.
        request.truncate(end.into());
        request.advance(begin.into());
        arguments.push(request);
        Some(arguments)
    }

    /// Returns the byte range of each argument of the first request in `buffer`, and the request's length.
    #[inline]
    fn ordinary<'a>(
        &self,
        buffer: &[u8],
        spans: &'a mut [(u16, u16); ORDINARY_ARGUMENTS],
    ) -> Option<(&'a [(u16, u16)], usize)> {
        let (b'*', count, mut at) = short_header(buffer)? else {
            return None;
        };
        let (max_arguments, max_bulk) = self.limits.ordinary();
        let spans = spans
            .get_mut(..count)
            .filter(|_| count > 0 && count <= max_arguments)?;
        for span in spans.iter_mut() {
            let (b'$', length, header) = short_header(buffer.get(at..)?)? else {
                return None;
            };
            let begin = at.saturating_add(header);
            let end = begin.saturating_add(length);
            at = end.saturating_add(2);
            if length > max_bulk || at > buffer.len() {
                return None;
            }
            *span = (begin.try_into().ok()?, end.try_into().ok()?);
        }
        Some((spans, at))
    }

    fn advance(&mut self, buffer: &mut BytesMut) -> Result<Option<Arguments>, ProtocolError> {
        if self.counting.is_refused() && !self.skip(buffer)? {
            return Ok(None);
        }
        while self.missing == 0 {
            match buffer.first().copied() {
                None => return Ok(None),
                Some(b'*') if self.begin(buffer)? => {}
                Some(b'*') => return Ok(None),
                Some(_) => match self.inline(buffer)? {
                    Some(arguments) if arguments.is_empty() => {}
                    other => return Ok(other),
                },
            }
        }
        while self.missing > 0 {
            if !self.argument(buffer)? {
                self.counting.check_partial(self.held() + buffer.len())?;
                return Ok(None);
            }
        }
        self.held = 0;
        self.counting.finish(self.arguments.first_mut());
        Ok(Some(std::mem::take(&mut self.arguments)))
    }

    /// Skips the rest of a rejected request. Returns false if more bytes are needed.
    fn skip(&mut self, buffer: &mut BytesMut) -> Result<bool, ProtocolError> {
        while self.missing > 0 {
            if self.bulk.is_none() {
                self.bulk = self.length(buffer)?;
            }
            match self.bulk {
                Some(length) if self.counting.skip(buffer, length) => self.bulk = None,
                _ => return Ok(false),
            }
            self.missing -= 1;
        }
        self.counting.finish(None);
        Ok(true)
    }

    /// Reads an array header. Returns false if more bytes are needed.
    fn begin(&mut self, buffer: &mut BytesMut) -> Result<bool, ProtocolError> {
        let Some((count, taken)) = self.header(buffer, ProtocolError::CountTooLong)? else {
            return Ok(false);
        };
        let count = count.ok_or(ProtocolError::InvalidCount)?;
        // A request with a count below one is ignored and gets no reply.
        let count = usize::try_from(count).unwrap_or(0);
        if count > self.limits.max_arguments {
            return Err(ProtocolError::InvalidCount);
        }
        if count > MAX_ARGUMENTS_UNAUTHENTICATED && !self.limits.authenticated {
            return Err(ProtocolError::UnauthenticatedCount);
        }
        buffer.advance(taken);
        self.missing = count;
        Ok(true)
    }

    /// Reads one argument. Returns false if more bytes are needed.
    #[inline]
    fn argument(&mut self, buffer: &mut BytesMut) -> Result<bool, ProtocolError> {
        let length = match self.bulk {
            Some(length) => length,
            None => match self.length(buffer)? {
                Some(length) => length,
                None => return Ok(false),
            },
        };
        self.bulk = Some(length);
        let is_large = length >= COUNTED_FROM;
        let argument = if is_large {
            self.counting.take(buffer, length)?
        } else if buffer.len() < length + 2 {
            make_room(buffer, length + 2);
            None
        } else {
            let argument = buffer.split_to(length).freeze();
            buffer.advance(2);
            Some(argument)
        };
        let Some(argument) = argument else {
            return Ok(false);
        };
        self.arguments.push(argument);
        self.bulk = None;
        self.missing = self.missing.saturating_sub(1);
        self.held = self.held.saturating_add(length);
        if !is_large {
            self.counting.count(length)?;
        }
        Ok(true)
    }

    /// Reads the length header of a bulk string.
    #[inline]
    fn length(&mut self, buffer: &mut BytesMut) -> Result<Option<usize>, ProtocolError> {
        let Some((length, taken)) = self.header(buffer, ProtocolError::LengthTooLong)? else {
            return Ok(None);
        };
        match buffer.first() {
            Some(b'$') => {}
            other => return Err(ProtocolError::ExpectedBulk(other.copied().unwrap_or(0))),
        }
        let length = length
            .and_then(|length| usize::try_from(length).ok())
            .ok_or(ProtocolError::InvalidLength)?;
        if length > self.limits.max_bulk {
            return Err(ProtocolError::InvalidLength);
        }
        if length > MAX_BULK_UNAUTHENTICATED && !self.limits.authenticated {
            return Err(ProtocolError::UnauthenticatedLength);
        }
        buffer.advance(taken);
        Ok(Some(length))
    }

    /// Parses a header line. Returns the number after the type byte and the line's total length, or `None` if more bytes are
    /// needed. The line ends with CR and any one byte.
    #[inline]
    fn header(
        &mut self,
        buffer: &[u8],
        too_long: ProtocolError,
    ) -> Result<Option<(Option<i64>, usize)>, ProtocolError> {
        let Some(end) = self.line_end(buffer, b'\r', too_long)? else {
            return Ok(None);
        };
        if buffer.len() < end.saturating_add(2) {
            return Ok(None);
        }
        self.searched = 0;
        let number = buffer.get(1..end).and_then(parse_i64);
        Ok(Some((number, end.saturating_add(2))))
    }

    fn inline(&mut self, buffer: &mut BytesMut) -> Result<Option<Arguments>, ProtocolError> {
        let Some(end) = self.line_end(buffer, b'\n', ProtocolError::InlineTooLong)? else {
            return Ok(None);
        };
        self.searched = 0;
        let line = buffer.get(..end).unwrap_or_default();
        let arguments = inline::split(line.strip_suffix(b"\r").unwrap_or(line));
        buffer.advance(end.saturating_add(1));
        arguments
            .map(Some)
            .map_err(|_| ProtocolError::UnbalancedQuotes)
    }

    /// Returns the offset of the line terminator `mark`, or `None` if it has not arrived. As in Redis, a terminator after a NUL
    /// byte is not found. A line above the length limit fails with `too_long` even if it is complete, so that the result does not
    /// depend on how the input is fragmented.
    fn line_end(
        &mut self,
        buffer: &[u8],
        mark: u8,
        too_long: ProtocolError,
    ) -> Result<Option<usize>, ProtocolError> {
        let unsearched = buffer.get(self.searched..).unwrap_or_default();
        let found = memchr2(mark, 0, unsearched).map(|at| at.saturating_add(self.searched));
        self.searched = found.unwrap_or(buffer.len());
        if self.searched > self.limits.max_inline {
            return Err(too_long);
        }
        match found {
            Some(end) if buffer.get(end) == Some(&mark) => Ok(Some(end)),
            Some(_) if buffer.len() > self.limits.max_inline => Err(too_long),
            _ => Ok(None),
        }
    }
}

/// Parses a complete header with one to three digits and no leading zero. Returns its type byte, number and length, or `None` to
/// fall back to the slow path.
#[inline]
fn short_header(buffer: &[u8]) -> Option<(u8, usize, usize)> {
    let append = |value, byte: &u8| value * 10 + usize::from(byte & 0x0f);
    let digits = |digits: [u8; 3]| digits.iter().fold(0, append);
    match *buffer {
        [mark, a @ b'0'..=b'9', b'\r', _, ..] => Some((mark, digits([0, 0, a]), 4)),
        [mark, a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', _, ..] => {
            Some((mark, digits([0, a, b]), 5))
        }
        [
            mark,
            a @ b'1'..=b'9',
            b @ b'0'..=b'9',
            c @ b'0'..=b'9',
            b'\r',
            _,
            ..,
        ] => Some((mark, digits([a, b, c]), 6)),
        _ => None,
    }
}

/// Grows the buffer towards `announced`, the length that the client declared. Each call at most doubles it or adds `READ_BYTES`,
/// whichever is more. A large bulk string is thus copied only a few times, and declaring a length without sending the data
/// allocates little.
fn make_room(buffer: &mut BytesMut, announced: usize) {
    let missing = announced.saturating_sub(buffer.len());
    let room = missing.min(buffer.len().max(READ_BYTES));
    if buffer.capacity().saturating_sub(buffer.len()) < room {
        buffer.reserve(room);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `wire` to a decoder in chunks of `size` bytes, and returns the requests and the final error, if any.
    fn decode_by(
        limits: Limits,
        wire: &[u8],
        size: usize,
    ) -> (Vec<Vec<Bytes>>, Option<ProtocolError>) {
        let mut decoder = Decoder::new(limits);
        let mut buffer = BytesMut::new();
        let mut requests = Vec::new();
        for piece in wire.chunks(size) {
            buffer.extend_from_slice(piece);
            loop {
                match decoder.decode(&mut buffer) {
                    Ok(Some(arguments)) => requests.push(arguments.to_vec()),
                    Ok(None) => break,
                    Err(error) => return (requests, Some(error)),
                }
            }
        }
        (requests, None)
    }

    fn requests(wire: &[u8]) -> Vec<Vec<Bytes>> {
        let whole = decode_by(Limits::default(), wire, usize::MAX);
        assert_eq!(whole, decode_by(Limits::default(), wire, 1), "byte by byte");
        assert_eq!(whole.1, None);
        whole.0
    }

    fn error(wire: &[u8]) -> String {
        error_with(Limits::default(), wire)
    }

    fn error_with(limits: Limits, wire: &[u8]) -> String {
        let whole = decode_by(limits, wire, usize::MAX);
        assert_eq!(whole, decode_by(limits, wire, 1), "byte by byte");
        String::from_utf8_lossy(&whole.1.expect("an error").reply()).into_owned()
    }

    fn unauthenticated() -> Limits {
        Limits {
            authenticated: false,
            ..Limits::default()
        }
    }

    #[test]
    fn requests_come_in_the_order_they_were_sent() {
        let wire = b"*2\r\n$3\r\nGET\r\n$1\r\na\r\nPING\r\n*1\r\n$0\r\n\r\n";
        assert_eq!(requests(wire), [vec!["GET", "a"], vec!["PING"], vec![""]]);
    }

    #[test]
    fn array_counts_below_one_and_empty_lines_are_ignored() {
        assert_eq!(
            requests(b"*0\r\n*-1\r\n*-7\r\n\r\n\n  \r\nPING\n*0\r\n"),
            [vec!["PING"]]
        );
    }

    #[test]
    fn the_crlf_after_a_bulk_string_is_skipped_without_being_checked() {
        assert_eq!(requests(b"*2\rX$1\r\naXY$1\r?b\0\0"), [vec!["a", "b"]]);
    }

    #[test]
    fn arguments_may_hold_any_bytes() {
        assert_eq!(
            requests(b"*1\r\n$6\r\n\r\n*1\0\xff\r\n"),
            [vec![&b"\r\n*1\0\xff"[..]]]
        );
    }

    #[test]
    fn a_fragmented_header_does_not_affect_parsing_of_the_next_line() {
        let mut decoder = Decoder::new(Limits::default());
        let mut buffer = BytesMut::from("*1");
        assert_eq!(decoder.decode(&mut buffer), Ok(None));
        buffer.extend_from_slice(b"\r\n$1\r\na\r\n\n\0\n");
        assert_eq!(
            decoder.decode(&mut buffer).unwrap().unwrap().to_vec(),
            ["a"]
        );
        assert_eq!(decoder.decode(&mut buffer), Ok(None));
        assert_eq!(&buffer[..], b"\0\n");
    }

    #[test]
    fn inline_requests_are_unquoted() {
        assert_eq!(requests(b"set \"a b\" 'c'\r\n"), [vec!["set", "a b", "c"]]);
    }

    #[test]
    fn protocol_error_messages_match_redis() {
        let long = |first: &str| [first.as_bytes(), &[b'1'; MAX_INLINE_BYTES + 1]].concat();
        for (wire, expected) in [
            (b"*x\r\n".to_vec(), "invalid multibulk length"),
            (b"*\r\n".to_vec(), "invalid multibulk length"),
            (b"*01\r\n".to_vec(), "invalid multibulk length"),
            (b"*+1\r\n".to_vec(), "invalid multibulk length"),
            (b"*2147483648\r\n".to_vec(), "invalid multibulk length"),
            (
                b"*99999999999999999999\r\n".to_vec(),
                "invalid multibulk length",
            ),
            (b"*1\r\n$x\r\n".to_vec(), "invalid bulk length"),
            (b"*1\r\n$-1\r\n".to_vec(), "invalid bulk length"),
            (b"*1\r\n$536870913\r\n".to_vec(), "invalid bulk length"),
            (b"*1\r\n:1\r\n".to_vec(), "expected '$', got ':'"),
            (b"*1\r\n*1\r\n".to_vec(), "expected '$', got '*'"),
            (b"*1\r\n\r\n".to_vec(), "expected '$', got ' '"),
            (b"*1\r\n\n\r\n".to_vec(), "expected '$', got ' '"),
            (b"a \"b\r\n".to_vec(), "unbalanced quotes in request"),
            (long("a"), "too big inline request"),
            (long("*"), "too big mbulk count string"),
            (long("*1\r\n$"), "too big bulk count string"),
            (
                [b"a\0\n".as_slice(), &long("")].concat(),
                "too big inline request",
            ),
        ] {
            assert_eq!(error(&wire), format!("ERR Protocol error: {expected}"));
        }
    }

    #[test]
    fn protocol_errors_quote_non_utf8_bytes_unchanged() {
        assert_eq!(
            &ProtocolError::ExpectedBulk(0xff).reply()[..],
            b"ERR Protocol error: expected '$', got '\xff'"
        );
    }

    #[test]
    fn an_inline_request_of_exactly_the_maximum_length_is_accepted() {
        let word = vec![b'w'; MAX_INLINE_BYTES];
        assert_eq!(
            requests(&[&word[..], b"\n"].concat()),
            [vec![Bytes::from(word)]]
        );
    }

    #[test]
    fn unauthenticated_requests_are_limited_to_ten_arguments_of_16_kib() {
        assert_eq!(
            decode_by(unauthenticated(), b"*10\r\n$16384\r\n", 1),
            (vec![], None)
        );
        assert_eq!(
            error_with(unauthenticated(), b"*11\r\n"),
            "ERR Protocol error: unauthenticated multibulk length"
        );
        assert_eq!(
            error_with(unauthenticated(), b"*1\r\n$16385\r\n"),
            "ERR Protocol error: unauthenticated bulk length"
        );
    }

    #[test]
    fn the_argument_limit_applies_to_both_complete_and_fragmented_requests() {
        let request =
            |count: usize| [format!("*{count}\r\n"), "$1\r\na\r\n".repeat(count)].concat();
        let ten = decode_by(unauthenticated(), request(10).as_bytes(), usize::MAX);
        assert_eq!(ten, (vec![vec![Bytes::from("a"); 10]], None));
        for count in 11..=ORDINARY_ARGUMENTS + 1 {
            let expected = "ERR Protocol error: unauthenticated multibulk length";
            assert_eq!(
                error_with(unauthenticated(), request(count).as_bytes()),
                expected,
                "{count}"
            );
            assert_eq!(requests(request(count).as_bytes()), [vec!["a"; count]]);
        }
    }

    #[test]
    fn limits_raised_after_auth_apply_to_the_rest_of_the_pipeline() {
        let mut decoder = Decoder::new(unauthenticated());
        let mut buffer = BytesMut::from("AUTH secret\r\n*11\r\n");
        assert_eq!(decoder.decode(&mut buffer).unwrap().unwrap()[0], "AUTH");
        decoder.set_limits(Limits::default());
        assert_eq!(decoder.decode(&mut buffer), Ok(None));
        assert_eq!(decoder.limits(), Limits::default());
    }

    #[test]
    fn the_decoder_keeps_failing_after_a_protocol_error() {
        let mut decoder = Decoder::new(Limits::default());
        assert_eq!(
            decoder.decode(&mut BytesMut::from("*x\r\n")),
            Err(ProtocolError::InvalidCount)
        );
        assert_eq!(
            decoder.decode(&mut BytesMut::from("PING\r\n")),
            Err(ProtocolError::InvalidCount)
        );
    }

    #[test]
    fn arguments_are_slices_of_the_buffer() {
        let mut buffer = BytesMut::from("*2\r\n$3\r\nGET\r\n$1000\r\n");
        buffer.extend_from_slice(&[b'k'; 1002]);
        let memory = buffer.as_ptr_range();
        let arguments = Decoder::new(Limits::default())
            .decode(&mut buffer)
            .unwrap()
            .unwrap();
        assert!(
            arguments
                .iter()
                .all(|argument| memory.contains(&argument.as_ptr()))
        );
    }

    #[test]
    fn a_partial_request_is_buffered_and_its_memory_is_counted() {
        let mut decoder = Decoder::new(Limits::default());
        let mut buffer = BytesMut::from("*3\r\n$3\r\nSET\r\n$5\r\nhe");
        assert_eq!(decoder.decode(&mut buffer), Ok(None));
        assert_eq!(
            (decoder.held(), &buffer[..]),
            (3 + size_of::<Bytes>(), &b"he"[..])
        );
        buffer.extend_from_slice(b"llo\r\n$1\r\nx\r\n");
        assert_eq!(
            decoder.decode(&mut buffer).unwrap().unwrap().to_vec(),
            ["SET", "hello", "x"]
        );
        assert_eq!((decoder.held(), buffer.len()), (0, 0));
    }

    #[test]
    fn the_buffer_grows_with_received_bytes_not_with_the_declared_length() {
        let mut decoder = Decoder::new(Limits::default());
        let mut buffer = BytesMut::new();
        buffer.extend_from_slice(b"*1\r\n$1000000\r\n");
        while buffer.len() < 900_000 {
            assert_eq!(decoder.decode(&mut buffer), Ok(None));
            assert!(
                buffer.capacity() <= 4 * buffer.len() + 2 * READ_BYTES,
                "{} for {}",
                buffer.capacity(),
                buffer.len()
            );
            buffer.extend_from_slice(&[b'x'; 1000]);
        }
        assert!(buffer.capacity() < 4 << 20);
    }
}
