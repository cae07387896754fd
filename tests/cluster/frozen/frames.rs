//! Records the messages between nodes, and selects a sample of each form.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::spawn;

use bytes::{Bytes, BytesMut};
use redynamo::base::codec::{DecodeError, Decoded};
use redynamo::base::rng::Rng;
use redynamo::peer::frame::take_frame;
use redynamo::peer::handshake::HandshakeStep;
use redynamo::peer::{Request, Response};

/// The address that the nodes must announce, so that their peers connect to the relays.
pub const RELAY_HOST: &str = "127.0.2.1";

/// Decodes a frame of some kind. Returns the message's `Debug` text, and its encoding for a peer with `features`.
pub fn recode(kind: &str, frame: Bytes, features: u64) -> Decoded<(String, Bytes)> {
    let mut again = BytesMut::new();
    let shown = match kind {
        "handshake" => format!(
            "{:?}",
            HandshakeStep::read(frame).inspect(|it| it.put(&mut again))?
        ),
        "request" => format!(
            "{:?}",
            Request::read(frame).inspect(|it| it.put(features, &mut again))?
        ),
        _ => format!(
            "{:?}",
            Response::read(frame).inspect(|it| it.put(&mut again))?
        ),
    };
    Ok((shown, again.freeze()))
}

/// The frames that have passed the relays, with their kinds.
#[derive(Default, Clone)]
pub struct Recording(Arc<Mutex<Vec<(&'static str, Bytes)>>>);

impl Recording {
    /// Passes connections to [`RELAY_HOST`] on to the same port of 127.0.0.1, until the test program ends.
    pub fn relay(&self, port: u16) {
        let (listener, recording) = (TcpListener::bind((RELAY_HOST, port)).unwrap(), self.clone());
        spawn(move || {
            for peer in listener.incoming().flatten() {
                if let Ok(node) = TcpStream::connect(("127.0.0.1", port)) {
                    recording.copy("request", &peer, &node);
                    recording.copy("response", &node, &peer);
                }
            }
        });
    }

    fn copy(&self, kind: &'static str, from: &TcpStream, to: &TcpStream) {
        let (mut from, mut to, frames) = (
            from.try_clone().unwrap(),
            to.try_clone().unwrap(),
            self.0.clone(),
        );
        to.set_nodelay(true).unwrap();
        spawn(move || {
            let (mut input, mut block) = (BytesMut::new(), vec![0; 1 << 16]);
            while let Ok(count @ 1..) = from.read(&mut block)
                && to.write_all(&block[..count]).is_ok()
            {
                input.extend_from_slice(&block[..count]);
                while let Some(frame) = take_frame(&mut input).unwrap() {
                    let kind = if frame.id == 0 { "handshake" } else { kind };
                    frames.lock().unwrap().push((kind, frame.body));
                }
            }
            to.shutdown(Shutdown::Both)
        });
    }

    /// Returns the text of a file of frames. Messages that the nodes did not send are made up, and are encoded by the library
    /// that this test is linked with.
    pub fn listing(&self, version: &str) -> String {
        let mut seen = BTreeSet::new();
        let mut recorded = self.0.lock().unwrap().clone();
        recorded.retain(|(_, frame)| frame.len() <= 2_000);
        recorded.sort_by_key(|(_, frame)| frame.len());
        let sent = select(recorded, &mut seen);
        let mut rng = Rng::new(1);
        let starts = (0..=u8::MAX).flat_map(|number| [("request", number), ("response", number)]);
        let random = starts
            .flat_map(|start| [start; 1_000])
            .filter_map(|(kind, number)| Some((kind, random_message(kind, number, &mut rng)?)));
        let made_up = select(random, &mut seen);
        format!(
            "# Messages that nodes of {version} sent to each other, in hexadecimal: a sample of each form.\n{sent}\
             # Further forms, as the encoder of {version} writes them. Their contents are random bytes that its decoder accepted.\n{made_up}"
        )
    }
}

/// Lists the frames that add a feature to `seen`: a variant, such as `Some` or `true`, in a certain field of a certain message.
fn select(
    frames: impl IntoIterator<Item = (&'static str, Bytes)>,
    seen: &mut BTreeSet<String>,
) -> String {
    let mut lines = BTreeSet::new();
    for (kind, frame) in frames {
        let (shown, _) = recode(kind, frame.clone(), u64::MAX).unwrap();
        let shown = shown.replace("\\\\", "").replace("\\\"", "");
        let outside_strings = shown.split('"').step_by(2);
        let words = outside_strings
            .flat_map(|text| text.split(|it: char| !it.is_ascii_alphanumeric() && it != '_'));
        let words: Vec<&str> = words
            .filter(|word| word.starts_with(char::is_alphabetic))
            .collect();
        let is_variant = |word: &str| word == "true" || word.starts_with(char::is_uppercase);
        let before = seen.len();
        let message = format!("{kind} {}", frame[0]);
        let pairs = words.windows(2).filter(|pair| is_variant(pair[1]));
        // A variant that follows another one may be the next item of a list, whose neighbour does not matter.
        seen.extend(pairs.map(|pair| {
            format!(
                "{message} {} {}",
                if is_variant(pair[0]) { "" } else { pair[0] },
                pair[1]
            )
        }));
        seen.insert(message);
        if seen.len() > before {
            lines.insert(format!("{kind} {frame:x}\n"));
        }
    }
    lines.into_iter().collect()
}

/// Appends mostly small bytes to a message number until they decode. Returns the message's own encoding.
fn random_message(kind: &str, number: u8, rng: &mut Rng) -> Option<Bytes> {
    let (mut bytes, mut mistakes) = (vec![number], 0);
    while bytes.len() < 200 && mistakes < 20 {
        match recode(kind, bytes.clone().into(), u64::MAX) {
            Ok((_, frame)) => return Some(frame),
            Err(DecodeError::Truncated) => {}
            Err(_) => {
                bytes.pop().filter(|_| !bytes.is_empty())?;
                mistakes += 1;
            }
        }
        let bound = if bytes.len() < 2 || rng.chance(0.2) {
            16
        } else {
            2
        };
        bytes.push(rng.below(bound) as u8);
    }
    None
}
