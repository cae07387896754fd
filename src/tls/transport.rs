//! A connection with optional TLS.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsStream;

use super::trust::common_name;

/// A socket with or without TLS. Reading also flushes buffered TLS output, so a task that writes and then waits for input need
/// not flush.
pub enum Stream {
    Plain(TcpStream),
    /// A client of the Unix socket.
    Unix(UnixStream),
    /// A TLS connection whose handshake is complete.
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    pub fn is_tls(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    pub fn socket(&self) -> io::Result<&TcpStream> {
        match self {
            Stream::Plain(socket) => Ok(socket),
            Stream::Unix(_) => Err(ErrorKind::Unsupported.into()),
            Stream::Tls(stream) => Ok(stream.get_ref().0),
        }
    }

    /// Returns the common name in the peer's certificate, if it presented one.
    pub fn common_name(&self) -> Option<Vec<u8>> {
        let Stream::Tls(stream) = self else {
            return None;
        };
        common_name(stream.get_ref().1.peer_certificates()?.first()?)
    }

    /// Returns the channel binding (RFC 9266), which is unique to this TLS session and known to both ends. Empty without TLS.
    pub fn channel_binding(&self) -> io::Result<Vec<u8>> {
        const LABEL: &[u8] = b"EXPORTER-Channel-Binding";
        let Stream::Tls(stream) = self else {
            return Ok(Vec::new());
        };
        match &**stream {
            TlsStream::Client(stream) => {
                let (_, session) = stream.get_ref();
                session.export_keying_material(vec![0; 32], LABEL, Some(&[]))
            }
            TlsStream::Server(stream) => {
                let (_, session) = stream.get_ref();
                session.export_keying_material(vec![0; 32], LABEL, Some(&[]))
            }
        }
        .map_err(io::Error::other)
    }

    /// Returns whether the other side has closed its sending side, even if some of its bytes are unread.
    pub fn is_closed(&self) -> bool {
        let ready = match self {
            Stream::Plain(socket) => socket.ready(Interest::READABLE).now_or_never(),
            Stream::Unix(socket) => socket.ready(Interest::READABLE).now_or_never(),
            Stream::Tls(stream) => stream.get_ref().0.ready(Interest::READABLE).now_or_never(),
        };
        ready.is_some_and(|ready| ready.is_ok_and(Ready::is_read_closed))
    }

    /// Writes as much as can be written without waiting.
    #[inline]
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(socket) => socket.try_write(bytes),
            Stream::Unix(socket) => socket.try_write(bytes),
            Stream::Tls(stream) => {
                match Pin::new(stream).poll_write(&mut Context::from_waker(Waker::noop()), bytes) {
                    Poll::Ready(written) => written,
                    Poll::Pending => Err(ErrorKind::WouldBlock.into()),
                }
            }
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut stream = match self.get_mut() {
            Stream::Plain(socket) => return Pin::new(socket).poll_read(cx, buf),
            Stream::Unix(socket) => return Pin::new(socket).poll_read(cx, buf),
            Stream::Tls(stream) => Pin::new(stream),
        };
        if TlsStream::get_ref(&stream).1.wants_write() {
            let _ = stream.as_mut().poll_flush(cx)?;
        }
        match stream.poll_read(cx, buf) {
            // Most clients close without a TLS `close_notify`. Requests and frames carry their own length, so truncation is still
            // detected.
            Poll::Ready(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            read => read,
        }
    }
}

impl AsyncWrite for Stream {
    #[inline]
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Stream::Plain(socket) => Pin::new(socket).poll_write(cx, bytes),
            Stream::Unix(socket) => Pin::new(socket).poll_write(cx, bytes),
            Stream::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Stream::Unix(socket) => Pin::new(socket).poll_flush(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Stream::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            Stream::Unix(socket) => Pin::new(socket).poll_shutdown(cx),
            Stream::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
