//! One side of a remote mirror as a process, on standard input and output. `pintle import` runs it in its copy pods.
//!
//! The arguments are a role and a directory. Both sides are the same build.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use pintle_util::error::chain;
use tokio_util::sync::CancellationToken;

use super::copy::CopyError;
use super::copy::remote::{Link, Sender, compare, receive};

/// An export shares its disk with a running kubelet, which evicts pods at a twentieth.
const EXPORT_KEEPS_ONE_IN: u64 = 16;

/// Runs the side that the arguments name.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let run = || {
        let args: Vec<_> = args.collect();
        let [role, directory] = &args[..] else {
            return Err(CopyError::Protocol("a role and a directory"));
        };
        // The standard output of the library is buffered by lines.
        let output = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
        let link = Link::new(Box::new(std::io::stdin()), Box::new(output));
        side(&role.to_string_lossy(), Path::new(directory), link)
    };
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", chain(&error));
            ExitCode::FAILURE
        }
    }
}

fn side(role: &str, directory: &Path, link: Link) -> Result<(), CopyError> {
    let (cancel, progress) = (CancellationToken::new(), |_: u64| {});
    match role {
        "send-live" => {
            let mut sender = Sender::new(directory, link, cancel, &progress)?;
            sender.live_pass()?;
            sender.leave()
        }
        "send" => Sender::new(directory, link, cancel, &progress)?.finish(),
        "receive" => receive(directory, link, Arc::new(|_| [0, 0]), cancel),
        "export" => {
            let keep_free = Arc::new(|[bytes, _]: [u64; 2]| [bytes / EXPORT_KEEPS_ONE_IN, 0]);
            receive(directory, link, keep_free, cancel)
        }
        "compare" => compare(directory, link),
        _ => Err(CopyError::Protocol("a known role")),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_comparison_never_writes() {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mirror = |sender: &str, receiver: &str| {
            let link = |it: UnixStream| Link::new(Box::new(it.try_clone().unwrap()), Box::new(it));
            let (near, far) = UnixStream::pair().unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| side(sender, from.path(), link(near)).is_ok());
                side(receiver, to.path(), link(far))
            })
        };
        fs::write(from.path().join("file"), "first").unwrap();
        mirror("send-live", "receive").unwrap();
        mirror("send", "compare").unwrap();
        fs::write(from.path().join("file"), "other").unwrap();
        let error = mirror("send", "compare").unwrap_err();
        assert!(matches!(error, CopyError::Occupied(_)), "{error}");
        assert_eq!(fs::read(to.path().join("file")).unwrap(), b"first");
        mirror("send", "receive").unwrap();
        assert_eq!(fs::read(to.path().join("file")).unwrap(), b"other");
    }
}
