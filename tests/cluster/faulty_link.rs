//! A relay in front of a node's peer port that loses rows without breaking a checksum, as bad memory would.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::spawn;

use bytes::BytesMut;
use redynamo::peer::Response;
use redynamo::peer::frame::{put_frame, take_frame};

/// The address that the node must announce, so that its peers connect to the relay.
pub const RELAY_HOST: &str = "127.0.0.77";

/// Removes the rows from the first anti-entropy response that has any, and passes on everything else.
pub struct FaultyLink {
    port: u16,
    is_closed: Arc<AtomicBool>,
}

impl FaultyLink {
    pub fn to(port: u16) -> FaultyLink {
        let listener = TcpListener::bind((RELAY_HOST, port)).unwrap();
        let (is_closed, has_lost) = <(Arc<AtomicBool>, Arc<AtomicBool>)>::default();
        let link = FaultyLink {
            port,
            is_closed: is_closed.clone(),
        };
        spawn(move || {
            for peer in listener
                .incoming()
                .flatten()
                .take_while(|_| !is_closed.load(Relaxed))
            {
                let has_lost = has_lost.clone();
                spawn(move || relay(peer, port, &has_lost));
            }
        });
        link
    }
}

impl Drop for FaultyLink {
    fn drop(&mut self) {
        self.is_closed.store(true, Relaxed);
        let _ = TcpStream::connect((RELAY_HOST, self.port));
    }
}

fn relay(mut peer: TcpStream, port: u16, has_lost: &AtomicBool) -> io::Result<()> {
    let mut node = TcpStream::connect(("127.0.0.1", port))?;
    let (mut requests, mut to_node) = (peer.try_clone()?, node.try_clone()?);
    spawn(move || {
        let _ = io::copy(&mut requests, &mut to_node);
        to_node.shutdown(Shutdown::Both)
    });
    let (mut input, mut output, mut block) = (BytesMut::new(), BytesMut::new(), [0; 4096]);
    while let Ok(count @ 1..) = node.read(&mut block) {
        input.extend_from_slice(&block[..count]);
        while let Some(frame) = take_frame(&mut input).unwrap() {
            put_frame(&mut output, frame.id, |out| {
                match Response::read(frame.body.clone()) {
                    Ok(Response::Compared(mut found))
                        if !found.rows.is_empty() && !has_lost.swap(true, Relaxed) =>
                    {
                        found.rows.clear();
                        Response::Compared(found).put(out);
                    }
                    _ => out.extend_from_slice(&frame.body),
                }
            });
        }
        peer.write_all(&output.split())?;
    }
    peer.shutdown(Shutdown::Both)
}
