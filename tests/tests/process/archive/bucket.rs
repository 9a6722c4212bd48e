//! A mock of one S3 bucket on loopback, with listings and outages.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;

/// Few names, so that each listing has several pages.
const NAMES_PER_PAGE: usize = 5;

#[derive(Default)]
pub(super) struct Bucket {
    url: String,
    pub(super) is_down: AtomicBool,
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    /// The parts of unfinished uploads, by name and number.
    parts: Mutex<BTreeMap<(String, u32), Vec<u8>>>,
}

impl Bucket {
    pub(super) fn start() -> Result<Arc<Self>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let url = format!("http://{}", listener.local_addr()?);
        let bucket = Arc::new(Self { url, ..Self::default() });
        let shared = bucket.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let bucket = shared.clone();
                std::thread::spawn(move || bucket.serve(stream));
            }
        });
        Ok(bucket)
    }

    /// Returns explicit credentials and the endpoint. The proxy keeps any stray request on this machine.
    pub(super) fn variables(&self) -> Vec<(&'static str, String)> {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_ENDPOINT_URL", &self.url),
            ("ALL_PROXY", &self.url),
            ("NO_PROXY", "127.0.0.1"),
        ];
        variables.map(|(name, value)| (name, value.to_owned())).into()
    }

    fn serve(&self, stream: TcpStream) -> Result<()> {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head)? > "\r\n".len() {}
        let number = |start: &str| -> Option<usize> {
            let value = head.lines().find_map(|line| line.strip_prefix(start))?;
            value.trim_end_matches('-').parse().ok()
        };
        let mut body = vec![0; number("content-length: ").unwrap_or(0)];
        stream.read_exact(&mut body)?;
        let mut words = head.split(' ');
        let (method, target) = words.next().zip(words.next()).context("no request")?;
        let (mut status, mut body) = self.respond(method, &target.replace("%2F", "/"), body);
        let mut range = String::new();
        if let Some(start) = number("range: bytes=").filter(|_| status == 200) {
            range = format!("Content-Range: bytes {start}-{}/{}\r\n", body.len() - 1, body.len());
            (status, body) = (206, body.split_off(start));
        }
        let head = format!(
            "HTTP/1.1 {status} Mock\r\n{range}Connection: close\r\nETag: 1\r\n\
             Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        let body = if method == "HEAD" { &[][..] } else { &body };
        Ok(stream.get_mut().write_all(&[head.as_bytes(), body].concat())?)
    }

    fn respond(&self, method: &str, target: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        if self.is_down.load(Ordering::SeqCst) {
            return (403, b"the bucket is down".into());
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let name = path.trim_start_matches("/bucket").trim_start_matches('/').to_owned();
        let query: BTreeMap<_, _> =
            query.split('&').map(|it| it.split_once('=').unwrap_or((it, ""))).collect();
        let (mut objects, mut parts) = (self.objects.lock(), self.parts.lock());
        let mut response = String::new();
        match (method, query.get("partNumber").and_then(|number| number.parse().ok())) {
            ("GET", _) if name.is_empty() => response = list(&objects, &query),
            ("GET" | "HEAD", _) => {
                return objects.get(&name).map_or((404, vec![]), |it| (200, it.clone()));
            }
            ("PUT", Some(number)) => drop(parts.insert((name, number), body)),
            ("PUT", None) => drop(objects.insert(name, body)),
            ("POST", _) if query.contains_key("uploads") => response += "<UploadId>1</UploadId>",
            ("POST", _) if query.contains_key("delete") => {
                for key in String::from_utf8_lossy(&body).split("<Key>").skip(1) {
                    let key = key.split('<').next().unwrap_or_default();
                    objects.remove(key);
                    response += &format!("<Deleted><Key>{key}</Key></Deleted>");
                }
            }
            ("POST", _) => {
                let own = parts.extract_if(.., |(of, _), _| *of == name).map(|(_, part)| part);
                objects.insert(name.clone(), own.collect::<Vec<_>>().concat());
                response += "<ETag>1</ETag>";
            }
            _ => {}
        }
        (200, format!("<Result>{response}</Result>").into())
    }
}

fn list(objects: &BTreeMap<String, Vec<u8>>, query: &BTreeMap<&str, &str>) -> String {
    let value = |name| query.get(name).copied().unwrap_or("");
    let after = value("continuation-token").max(value("start-after"));
    let names =
        objects.keys().filter(|name| name.starts_with(value("prefix")) && name.as_str() > after);
    let names: Vec<_> = names.take(NAMES_PER_PAGE).collect();
    let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
    let entry = |name| format!("<Contents><Key>{name}</Key><Size>1</Size>{time}</Contents>");
    let next = names.get(NAMES_PER_PAGE - 1);
    let next = next.map(|last| format!("<NextContinuationToken>{last}</NextContinuationToken>"));
    names.iter().map(entry).chain(next).collect()
}
