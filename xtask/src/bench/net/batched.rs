//! Loads that leave out what no data path can change: wake-ups across cores, a context switch per packet, and copies.
//!
//! Client and server share a core under `SCHED_BATCH`, where a wake-up does not preempt, and take turns with batches.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{MsgFlags, MultiHeaders, recv, recvmmsg, sendmmsg};

use super::load::{DATAGRAM, read_answer, repeat};
use super::objects::{BATCH_ANSWER_PORT, BATCH_SINK_PORT, DISCARD_PORT};

/// Runs the rest of a command line under `SCHED_BATCH`.
pub(super) const CHRT: [&str; 3] = ["chrt", "--batch", "0"];
const CONNECTIONS: usize = 32;
/// So many fit a socket's default receive buffer.
const DATAGRAMS: usize = 128;
const BYTES: usize = 1 << 20;

/// Prints the units per second, divided by `scale`, and their number.
fn report(units: usize, scale: f64, batch: impl FnMut() -> Result<()>) -> Result<()> {
    let times = repeat(batch)?;
    let (count, took) = (times.len() * units, times.iter().sum::<Duration>());
    println!("{} {count}", count as f64 / took.as_secs_f64() / scale);
    Ok(())
}

pub(super) fn connections(target: SocketAddr) -> Result<()> {
    report(CONNECTIONS, 1.0, || {
        let streams = (0..CONNECTIONS).map(|_| TcpStream::connect(target));
        for stream in streams.collect::<io::Result<Vec<_>>>()? {
            read_answer(stream)?;
        }
        Ok(())
    })
}

/// The server acknowledges each complete batch, so a lost datagram fails the trial.
pub(super) fn datagrams(target: SocketAddr) -> Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(target)?;
    socket.set_read_timeout(Some(Duration::from_secs(2)))?;
    let mut headers = MultiHeaders::<()>::preallocate(DATAGRAMS, None);
    let batch = [[IoSlice::new(&DATAGRAM)]; DATAGRAMS];
    report(DATAGRAMS, 1.0, || {
        sendmmsg(
            socket.as_raw_fd(),
            &mut headers,
            &batch,
            [None; DATAGRAMS],
            [],
            MsgFlags::empty(),
        )?;
        ensure!(socket.recv(&mut [0]).is_ok(), "datagrams were lost");
        Ok(())
    })
}

pub(super) fn stream(target: SocketAddr) -> Result<()> {
    let mut file = File::from(memfd_create("stream", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(&vec![1; BYTES])?;
    let stream = TcpStream::connect(target)?;
    report(BYTES, 1e9 / 8.0, || {
        pintle_lab::send_file(&stream, &file, BYTES)
    })
}

/// Clients notice and report every failure.
pub(super) fn serve() -> Result<()> {
    let sink = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, BATCH_SINK_PORT))?;
    let discard = TcpListener::bind((Ipv4Addr::UNSPECIFIED, DISCARD_PORT))?;
    let answering = TcpListener::bind((Ipv4Addr::UNSPECIFIED, BATCH_ANSWER_PORT))?;
    thread::spawn(move || acknowledge(&sink));
    thread::spawn(move || {
        let mut buffer = vec![0; BYTES];
        for stream in discard.incoming().flatten() {
            while let Ok(1..) = recv(stream.as_raw_fd(), &mut buffer, MsgFlags::MSG_TRUNC) {}
        }
    });
    loop {
        drop(answering.accept()?.0.write_all(&[0]));
    }
}

fn acknowledge(socket: &UdpSocket) -> Result<()> {
    let mut headers = MultiHeaders::<()>::preallocate(DATAGRAMS - 1, None);
    let (mut buffers, mut last) = ([DATAGRAM; DATAGRAMS - 1], DATAGRAM);
    loop {
        let mut batch = buffers.each_mut().map(|it| [IoSliceMut::new(it)]);
        recvmmsg(
            socket.as_raw_fd(),
            &mut headers,
            &mut batch,
            MsgFlags::empty(),
            None,
        )?;
        socket.send_to(&[0], socket.recv_from(&mut last)?.1)?;
    }
}
