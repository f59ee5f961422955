//! Serves OCI layouts as a read-only registry. It costs next to no CPU time, so a pull measures the client.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use anyhow::Result;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// Serves `images/NAME` as `library/NAME` on 127.0.0.1:5000 until the process ends.
pub(crate) fn serve(images: &Path) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:5000")?;
    let images = images.to_owned();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let images = images.clone();
            std::thread::spawn(move || answer(&images, stream));
        }
    });
    Ok(())
}

/// The content at a URL path, with its digest and media type. A layout has one image, which every tag names.
fn find(images: &Path, path: &str) -> Option<(File, String, &'static str)> {
    let path = path.strip_prefix("/v2/library/")?.split('?').next()?;
    let [name, kind, reference] = path.split('/').collect::<Vec<_>>().try_into().ok()?;
    let layout = images.join(name);
    let (digest, media_type) = if kind == "manifests" {
        let index = fs::read(layout.join("index.json")).ok()?;
        let index: serde_json::Value = serde_json::from_slice(&index).ok()?;
        (
            index["manifests"][0]["digest"].as_str()?.to_owned(),
            MANIFEST,
        )
    } else {
        (reference.to_owned(), "application/octet-stream")
    };
    let file = File::open(layout.join("blobs").join(digest.replace(':', "/"))).ok()?;
    Some((file, digest, media_type))
}

fn answer(images: &Path, mut stream: TcpStream) -> io::Result<()> {
    let mut lines = BufReader::new(stream.try_clone()?).lines();
    let request = lines.next().transpose()?.unwrap_or_default();
    while lines
        .next()
        .transpose()?
        .is_some_and(|line| !line.is_empty())
    {}
    let path = request.split(' ').nth(1).unwrap_or_default();
    let Some((mut file, digest, media_type)) = find(images, path) else {
        let status = if path == "/v2/" {
            "200 OK"
        } else {
            "404 Not Found"
        };
        return write!(
            stream,
            "HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
        );
    };
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: {media_type}\r\nContent-Length: {}\r\n\
         Docker-Content-Digest: {digest}\r\nConnection: close\r\n\r\n",
        file.metadata()?.len()
    );
    stream.write_all(head.as_bytes())?;
    if request.starts_with("GET ") {
        io::copy(&mut file, &mut stream)?;
    }
    Ok(())
}
