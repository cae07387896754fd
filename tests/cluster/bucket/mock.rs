//! A mock S3 service on loopback with one bucket, `store`, and fault injection. It checks the access key and requires checksums,
//! as Object Lock does. It does not verify signatures; `benches/backup.py` covers those with a real server.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use parking_lot::{Mutex, MutexGuard};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

pub const ACCESS_KEY: &str = "test-key";
/// Small, so that every listing has several pages.
const PAGE: usize = 2;

pub struct Request {
    pub method: String,
    pub key: String,
    pub query: BTreeMap<String, String>,
    pub range: Option<(usize, usize)>,
    /// The request line and the headers.
    pub head: Vec<String>,
    pub body: Vec<u8>,
    has_checksum: bool,
}

pub enum Fault {
    /// Responds with this HTTP status and error code without executing the request.
    Refuse(u16, &'static str),
    /// Executes the request, and closes the connection in the middle of the response.
    HangUp,
    /// Responds with status 200 and this body without executing the request.
    Answer(String),
}

type Hook = Box<dyn FnMut(&mut Request) -> Option<Fault> + Send>;

#[derive(Default)]
pub struct State {
    pub objects: BTreeMap<String, Vec<u8>>,
    /// Open multipart uploads by key, with their parts.
    pub uploads: BTreeMap<String, BTreeMap<u16, Vec<u8>>>,
    pub largest_request: usize,
    /// Overrides the `xmlns` attribute of XML responses.
    pub namespace: Option<&'static str>,
    hook: Option<Hook>,
    stopped: bool,
}

pub struct Mock {
    pub endpoint: String,
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

impl Mock {
    pub fn start(tls: Option<Arc<ServerConfig>>) -> Mock {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::<Mutex<State>>::default();
        let endpoint = format!(
            "{}://{address}",
            if tls.is_some() { "https" } else { "http" }
        );
        let mock = Mock {
            endpoint,
            address,
            state: state.clone(),
        };
        std::thread::spawn(move || {
            for socket in listener
                .incoming()
                .flatten()
                .take_while(|_| !state.lock().stopped)
            {
                let (state, tls) = (state.clone(), tls.clone());
                std::thread::spawn(move || match tls {
                    Some(tls) => serve(
                        StreamOwned::new(ServerConnection::new(tls).unwrap(), socket),
                        &state,
                    ),
                    None => serve(socket, &state),
                });
            }
        });
        mock
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Passes every subsequent request to `hook`, which may inject a fault.
    pub fn intercept(&self, hook: impl FnMut(&mut Request) -> Option<Fault> + Send + 'static) {
        self.state().hook = Some(Box::new(hook));
    }

    pub fn data_files(&self) -> Vec<String> {
        self.state()
            .objects
            .keys()
            .filter(|key| key.ends_with(".backup"))
            .cloned()
            .collect()
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.state().stopped = true;
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(stream: impl Read + Write, state: &Mutex<State>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    while let Some(mut request) = read_request(&mut stream)? {
        let fault = state
            .lock()
            .hook
            .as_mut()
            .and_then(|hook| hook(&mut request));
        let etag = request.query.get("partNumber").cloned().unwrap_or_default();
        let (status, body) = match fault {
            Some(Fault::Refuse(status, code)) => error(status, code, &request),
            Some(Fault::Answer(ref body)) => (200, body.clone().into_bytes()),
            // When used as a proxy, the mock serves the tunnelled requests itself.
            _ if request.method == "CONNECT" => (200, Vec::new()),
            _ => state.lock().answer(request),
        };
        let head = format!(
            "HTTP/1.1 {status} -\r\netag: part-{etag}\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let response = [head.into_bytes(), body].concat();
        if matches!(fault, Some(Fault::HangUp)) {
            return stream.get_mut().write_all(&response[..response.len() / 2]);
        }
        stream.get_mut().write_all(&response)?;
    }
    Ok(())
}

fn read_request(stream: &mut impl BufRead) -> io::Result<Option<Request>> {
    let lines: Vec<String> = stream
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let Some(first) = lines.first() else {
        return Ok(None);
    };
    let words: Vec<&str> = first.split(' ').collect();
    let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
    let query = query
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let header = |name: &str| lines.iter().find_map(|line| line.strip_prefix(name));
    let range = header("range: bytes=").and_then(|range| range.split_once('-'));
    let mut body = vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body)?;
    Ok(Some(Request {
        method: words[0].to_owned(),
        key: path.strip_prefix("/store/").unwrap_or(path).to_owned(),
        query: query
            .map(|(name, value)| (name.to_owned(), value.replace("%2F", "/")))
            .collect(),
        range: range.map(|(first, last)| (first.parse().unwrap(), last.parse().unwrap())),
        has_checksum: header("content-md5: ")
            == Some(BASE64_STANDARD.encode(Md5::digest(&body)).as_str()),
        head: lines.clone(),
        body,
    }))
}

/// Builds an error response that quotes the request, as S3 does for a wrong signature.
fn error(status: u16, code: &str, request: &Request) -> (u16, Vec<u8>) {
    (
        status,
        format!(
            "<Error><Code>{code}</Code><Message>{:?}</Message></Error>",
            request.query
        )
        .into(),
    )
}

impl State {
    fn document(&self, name: &str, contents: &str) -> (u16, Vec<u8>) {
        let amazon = "xmlns='http://s3.amazonaws.com/doc/2006-03-01/'";
        let namespace = self.namespace.unwrap_or(amazon);
        (
            200,
            format!("<{name} {namespace}>{contents}</{name}>").into(),
        )
    }

    fn answer(&mut self, request: Request) -> (u16, Vec<u8>) {
        if !request.query["X-Amz-Credential"].starts_with(ACCESS_KEY) {
            return error(403, "InvalidAccessKeyId", &request);
        }
        if request.method == "PUT" && !request.has_checksum {
            return error(400, "InvalidRequest", &request);
        }
        self.largest_request = self.largest_request.max(request.body.len());
        if request.query.contains_key("uploadId") {
            return self.continue_upload(request);
        }
        match request.method.as_str() {
            "GET" if request.key.is_empty() => self.list(&request),
            "GET" => match (self.objects.get(&request.key), request.range.unwrap()) {
                (None, _) => error(404, "NoSuchKey", &request),
                (Some(object), (first, _)) if first >= object.len() => {
                    error(416, "InvalidRange", &request)
                }
                (Some(object), (first, last)) => {
                    (206, object[first..object.len().min(last + 1)].to_vec())
                }
            },
            "POST" => {
                self.uploads.insert(request.key, BTreeMap::new());
                self.document("InitiateMultipartUploadResult", "<UploadId>1</UploadId>")
            }
            "PUT" => {
                self.objects.insert(request.key, request.body);
                (200, Vec::new())
            }
            _ => {
                self.objects.remove(&request.key);
                (204, Vec::new())
            }
        }
    }

    fn continue_upload(&mut self, request: Request) -> (u16, Vec<u8>) {
        let Some(mut parts) = self.uploads.remove(&request.key) else {
            return error(404, "NoSuchUpload", &request);
        };
        match request.method.as_str() {
            "PUT" => {
                parts.insert(request.query["partNumber"].parse().unwrap(), request.body);
                self.uploads.insert(request.key, parts);
                (200, Vec::new())
            }
            "POST" => {
                let listed = |number| {
                    String::from_utf8_lossy(&request.body).contains(&format!(">part-{number}<"))
                };
                if !parts.keys().all(listed)
                    || parts
                        .values()
                        .rev()
                        .skip(1)
                        .any(|part| part.len() < 5 << 20)
                {
                    return error(400, "InvalidPart", &request);
                }
                self.objects.insert(
                    request.key,
                    parts.into_values().collect::<Vec<_>>().concat(),
                );
                self.document("CompleteMultipartUploadResult", "<ETag>whole</ETag>")
            }
            _ => (204, Vec::new()),
        }
    }

    fn list(&self, request: &Request) -> (u16, Vec<u8>) {
        let prefix = &request.query["prefix"];
        let after = request
            .query
            .get("continuation-token")
            .map_or("", String::as_str);
        let names = self
            .objects
            .keys()
            .filter_map(|key| key.strip_prefix(prefix)?.split_inclusive('/').next());
        let names: BTreeSet<&str> = names.filter(|name| *name > after).collect();
        let mut page = format!("<IsTruncated>{}</IsTruncated>", names.len() > PAGE);
        for name in names.iter().take(PAGE) {
            page += &if name.ends_with('/') {
                format!("<CommonPrefixes><Prefix>{prefix}{name}</Prefix></CommonPrefixes>")
            } else {
                format!("<Contents><Key>{prefix}{name}</Key></Contents>")
            };
        }
        if let Some(last) = names.iter().nth(PAGE - 1) {
            page += &format!("<NextContinuationToken>{last}</NextContinuationToken>");
        }
        self.document("ListBucketResult", &page)
    }
}
