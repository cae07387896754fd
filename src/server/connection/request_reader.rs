//! Decodes requests, and reads ahead in a pipeline to prefetch the rows of upcoming commands together.
//!
//! A pipeline's commands are not grouped by region to share a lock, because other clients could then see a later write before an
//! earlier one. Locking once per command costs at most 2 % of the time of a pipelined `SET`.

use std::collections::VecDeque;

use bytes::BytesMut;
use smallvec::SmallVec;

use super::{BatchContext, Called};
use crate::dispatch::Server;
use redynamo_commands::core::spec::Handler;
use redynamo_commands::{Session, Spec};
use redynamo_resp::{Arguments, Decoder, Limits, ProtocolError};
use redynamo_ring::Token;

/// The maximum number of requests that are decoded ahead.
const AHEAD: usize = 64;

/// A request whose command was looked up.
pub(super) struct Decoded {
    pub(crate) called: Called,
    pub(crate) args: Arguments,
    /// That of its only key, if it was read ahead.
    pub(crate) token: Option<Token>,
}

impl Decoded {
    #[inline]
    fn new(server: &Server, mut args: Arguments) -> Decoded {
        Decoded {
            called: server.lookup(&mut args),
            args,
            token: None,
        }
    }

    /// Returns the command if it only reads or writes keys, in which case the next request can be decoded before it runs. Other
    /// commands may change the decoding: `AUTH`, for example, raises the request size limits.
    fn plain(&self) -> Option<&'static Spec> {
        let spec = self.called.as_ref().ok().copied();
        spec.filter(|it| matches!(it.run, Handler::Read(_) | Handler::Write(_)))
    }

    fn key(&self) -> Option<&[u8]> {
        self.plain()?.keys.single(&self.args).map(|key| &key[..])
    }
}

/// The requests that a client has sent and that have not started yet.
pub(super) struct RequestReader {
    decoder: Decoder,
    input: BytesMut,
    /// Requests that are decoded but not started.
    ahead: VecDeque<Decoded>,
}

impl RequestReader {
    pub(super) fn new(decoder: Decoder) -> Self {
        Self {
            decoder,
            input: BytesMut::new(),
            ahead: VecDeque::new(),
        }
    }

    pub(super) fn set_limits(&mut self, limits: Limits) {
        self.decoder.set_limits(limits);
    }

    /// The buffer that socket reads append to.
    #[inline]
    pub(super) fn buffer(&mut self) -> &mut BytesMut {
        &mut self.input
    }

    /// The bytes that are not decoded yet.
    #[inline]
    pub(super) fn undecoded(&self) -> &[u8] {
        &self.input
    }

    /// The number of decoded bytes of an incomplete request.
    #[inline]
    pub(super) fn held(&self) -> usize {
        self.decoder.held()
    }

    #[inline]
    pub(super) fn pending_bytes(&self) -> usize {
        self.input.len() + self.decoder.held()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.input.is_empty() && self.ahead.is_empty()
    }

    /// Frees the buffers that are empty.
    pub(super) fn release(&mut self) {
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        self.ahead.shrink_to_fit();
    }

    /// Returns the next request, if it is complete.
    #[inline]
    pub(super) fn next_request(
        &mut self,
        server: &Server,
        batch: &BatchContext,
        session: &Session,
    ) -> Result<Option<Decoded>, ProtocolError> {
        if self.ahead.is_empty() {
            let Some(args) = self.decoder.decode(&mut self.input)? else {
                return Ok(None);
            };
            let first = Decoded::new(server, args);
            if self.input.is_empty() || first.plain().is_none() || session.multi.is_some() {
                return Ok(Some(first));
            }
            self.ahead.push_back(first);
            self.read_ahead(server, batch, session);
        }
        Ok(self.ahead.pop_front())
    }

    /// Makes `request` the next one again.
    pub(super) fn put_back(&mut self, request: Decoded) {
        self.ahead.push_front(request);
    }

    fn read_ahead(&mut self, server: &Server, batch: &BatchContext, session: &Session) {
        while self.ahead.len() < AHEAD
            && self.ahead.back().is_some_and(|it| it.plain().is_some())
            && let Some(args) = self.decoder.decode_ordinary(&mut self.input)
        {
            let next = Decoded::new(server, args);
            self.ahead.push_back(next);
        }
        let (mut keys, mut writes) = (SmallVec::<(Token, &[u8]), AHEAD>::new(), false);
        let BatchContext { node, view, .. } = batch;
        let is_here =
            |token| view.coordinator(view.ring.partitions().of_token(token)) == Some(view.me);
        for request in &mut self.ahead {
            request.token = request.key().map(Token::of);
        }
        let single_keys = self
            .ahead
            .iter()
            .filter_map(|it| Some((it.plain()?, it.key()?, it.token?)));
        for (spec, key, token) in single_keys {
            writes |= matches!(spec.run, Handler::Write(_));
            if is_here(token) && keys.iter().all(|(earlier, _)| *earlier != token) {
                keys.push((token, key));
            }
        }
        // Loads overlap only if there are several.
        if keys.len() > 1 {
            let reader = node.replica().reader();
            reader.prefetch_keys_with_tokens(session.db, &keys, writes);
        }
    }
}
