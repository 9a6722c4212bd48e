//! A mock of one S3 bucket on loopback, with listings, outages and a retention lock.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use parking_lot::Mutex;

pub type Objects = BTreeMap<String, Bytes>;

/// The bucket `s3://bucket`.
#[derive(Debug, Default)]
pub struct Bucket {
    url: String,
    names_per_page: usize,
    pub is_down: AtomicBool,
    /// Refuses overwrites and deletes.
    pub is_write_once: AtomicBool,
    pub refused_overwrites: AtomicU64,
    pub requests: AtomicU64,
    pub objects: Mutex<Objects>,
    /// The parts of unfinished uploads, by name and number.
    parts: Mutex<BTreeMap<(String, u32), Vec<u8>>>,
}

impl Bucket {
    /// Starts a bucket whose pages have few names, so that each listing has several pages.
    pub fn start() -> Result<Arc<Self>> {
        Self::with_pages_of(5)
    }

    pub fn with_pages_of(names_per_page: usize) -> Result<Arc<Self>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let url = format!("http://{}", listener.local_addr()?);
        let bucket = Arc::new(Self { url, names_per_page, ..Self::default() });
        let shared = bucket.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let bucket = shared.clone();
                std::thread::spawn(move || {
                    let _ = stream.set_nodelay(true);
                    let mut stream = BufReader::new(stream);
                    while bucket.serve(&mut stream).is_ok() {}
                });
            }
        });
        Ok(bucket)
    }

    /// Returns explicit credentials and the endpoint. The proxy keeps any stray request on this machine.
    pub fn variables(&self) -> Vec<(&'static str, String)> {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_ENDPOINT_URL", &self.url),
            ("ALL_PROXY", &self.url),
            ("NO_PROXY", "127.0.0.1"),
        ];
        variables.map(|(name, value)| (name, value.to_owned())).into()
    }

    /// Serves one request.
    fn serve(&self, stream: &mut BufReader<TcpStream>) -> Result<()> {
        let mut head = String::new();
        while stream.read_line(&mut head)? > "\r\n".len() {}
        ensure!(head.ends_with("\r\n\r\n"), "the client has left");
        let number = |start: &str| -> Option<usize> {
            let value = head.lines().find_map(|line| line.strip_prefix(start))?;
            value.trim_end_matches('-').parse().ok()
        };
        let mut body = vec![0; number("content-length: ").unwrap_or(0)];
        stream.read_exact(&mut body)?;
        let mut words = head.split(' ');
        let (method, target) = words.next().zip(words.next()).context("no request")?;
        self.requests.fetch_add(1, Ordering::SeqCst);
        let (mut status, mut body) = self.respond(method, &target.replace("%2F", "/"), body);
        let mut range = String::new();
        if let Some(start) = number("range: bytes=").filter(|_| status == 200) {
            range = format!("Content-Range: bytes {start}-{}/{}\r\n", body.len() - 1, body.len());
            (status, body) = (206, body.split_off(start));
        }
        let head = format!(
            "HTTP/1.1 {status} Mock\r\n{range}ETag: 1\r\n\
             Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        let body = if method == "HEAD" { &[][..] } else { &body };
        Ok(stream.get_mut().write_all(&[head.as_bytes(), body].concat())?)
    }

    fn respond(&self, method: &str, target: &str, body: Vec<u8>) -> (u16, Bytes) {
        if self.is_down.load(Ordering::SeqCst) {
            return (403, "the bucket is down".into());
        }
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        if !path.starts_with("/bucket") {
            return (404, "<Error><Code>NoSuchBucket</Code></Error>".into());
        }
        let name = path.trim_start_matches("/bucket").trim_start_matches('/').to_owned();
        let query: BTreeMap<_, _> =
            query.split('&').map(|it| it.split_once('=').unwrap_or((it, ""))).collect();
        let (mut objects, mut parts) = (self.objects.lock(), self.parts.lock());
        let is_write_once = self.is_write_once.load(Ordering::SeqCst);
        let mut response = String::new();
        match (method, query.get("partNumber").and_then(|number| number.parse().ok())) {
            ("GET", _) if name.is_empty() => response = self.list(&objects, &query),
            ("GET" | "HEAD", _) => {
                let missing = (404, "<Error><Code>NoSuchKey</Code></Error>".into());
                return objects.get(&name).map_or(missing, |it| (200, it.clone()));
            }
            ("PUT" | "POST", _) if is_write_once && objects.contains_key(&name) => {
                self.refused_overwrites.fetch_add(1, Ordering::SeqCst);
                return (403, "the object is locked".into());
            }
            ("PUT", Some(number)) => drop(parts.insert((name, number), body)),
            ("PUT", None) => drop(objects.insert(name, body.into())),
            ("POST", _) if query.contains_key("uploads") => response += "<UploadId>1</UploadId>",
            ("POST", _) if query.contains_key("delete") => {
                for key in String::from_utf8_lossy(&body).split("<Key>").skip(1) {
                    let key = key.split('<').next().unwrap_or_default();
                    if is_write_once && objects.contains_key(key) {
                        let cause =
                            "<Code>AccessDenied</Code><Message>the object is locked</Message>";
                        response += &format!("<Error><Key>{key}</Key>{cause}</Error>");
                    } else {
                        objects.remove(key);
                        response += &format!("<Deleted><Key>{key}</Key></Deleted>");
                    }
                }
            }
            ("POST", _) => {
                let own = parts.extract_if(.., |(of, _), _| *of == name).map(|(_, part)| part);
                objects.insert(name.clone(), own.collect::<Vec<_>>().concat().into());
                response += "<ETag>1</ETag>";
            }
            _ => {}
        }
        (200, format!("<Result>{response}</Result>").into())
    }

    /// Returns a page of `ListObjectsV2`. With a delimiter, all names in one subfolder make one entry.
    fn list(&self, objects: &Objects, query: &BTreeMap<&str, &str>) -> String {
        let value = |name| query.get(name).copied().unwrap_or("");
        let prefix = value("prefix");
        let delimiter = query.get("delimiter");
        let mut after =
            value("continuation-token").max(value("start-after")).max(prefix).to_owned();
        let mut page = String::new();
        for _ in 0..self.names_per_page {
            let next = objects.range::<str, _>((Bound::Excluded(&*after), Bound::Unbounded)).next();
            let Some((name, bytes)) = next.filter(|(name, _)| name.starts_with(prefix)) else {
                return page;
            };
            let subfolder =
                delimiter.and_then(|it| Some((name[prefix.len()..].split_once(it)?.0, it)));
            if let Some((subfolder, delimiter)) = subfolder {
                let common = format!("{prefix}{subfolder}{delimiter}");
                page += &format!("<CommonPrefixes><Prefix>{common}</Prefix></CommonPrefixes>");
                // The names of an archive have no later letter, and a query needs no escape for it.
                after = common + "zz";
            } else {
                let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
                let size = bytes.len();
                page += &format!("<Contents><Key>{name}</Key><Size>{size}</Size>{time}</Contents>");
                after.clone_from(name);
            }
        }
        page + &format!("<NextContinuationToken>{after}</NextContinuationToken>")
    }
}
