//! A point-to-point link without a link layer, as a VPN has.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::lan::add_addresses;
use crate::netns::Netns;
use crate::sys;

/// Two tun devices and a thread that copies packets between them, past the faults of any LAN. Dropping removes them.
pub struct Tunnel(Option<(PipeWriter, JoinHandle<()>)>);

impl Tunnel {
    /// Creates the device `name` at both ends, each with an address and its prefix length. It adds no routes.
    /// To reach a whole LAN, put one end into the namespace of its router, `Lan::netns`.
    pub fn new(name: &str, mtu: u32, ends: [(&Netns, &str); 2]) -> Result<Self> {
        Self::with_link_type(nix::libc::ARPHRD_NONE, name, mtu, ends)
    }

    /// The same with devices that report another `ARPHRD_` type, such as InfiniBand's.
    pub fn with_link_type(
        link_type: u16,
        name: &str,
        mtu: u32,
        ends: [(&Netns, &str); 2],
    ) -> Result<Self> {
        let [one, other] = ends.map(|(netns, address)| {
            let device = netns
                .run(|| sys::open_tun(name, link_type))
                .context("failed to create a tun device")?;
            netns.ip(&format!("link set dev {name} mtu {mtu} up"))?;
            add_addresses(netns, name, &[address]).map(|()| device)
        });
        let devices = [one?, other?];
        let (stopped, stop) = io::pipe()?;
        Ok(Self(Some((
            stop,
            thread::spawn(move || forward(&devices, &stopped)),
        ))))
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            let _panicked = thread.join();
        }
    }
}

/// Runs until the pipe is closed or a device is deleted.
fn forward(devices: &[File; 2], stopped: &PipeReader) {
    let mut packet = vec![0; 1 << 16];
    loop {
        let files = [devices[0].as_fd(), devices[1].as_fd(), stopped.as_fd()];
        let mut files = files.map(|file| PollFd::new(file, PollFlags::POLLIN));
        let _interrupted = poll(&mut files, PollTimeout::NONE);
        for from in (0..files.len()).filter(|at| files[*at].any() == Some(true)) {
            let Some(Ok(length)) = devices.get(from).map(|mut it| it.read(&mut packet)) else {
                return;
            };
            let _link_is_down = (&devices[1 - from]).write(&packet[..length]);
        }
    }
}
