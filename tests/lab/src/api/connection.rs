//! One HTTP/1.1 connection. The calling thread polls hyper, so a client needs no runtime and only one descriptor.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use anyhow::Result;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper::rt::ReadBufCursor;
use nix::sys::socket::{MsgFlags, recv};
use rustls::{ClientConnection, StreamOwned};

use super::name_timeout;

pub(super) struct Connection {
    driver: Driver,
    sender: http1::SendRequest<Full<Bytes>>,
    /// The body of the last response, until its end was read.
    body: Option<Incoming>,
}

impl Connection {
    pub(super) fn new(socket: TcpStream, session: Option<ClientConnection>) -> Result<Self> {
        let socket = Arc::new(socket);
        let stream = Socket(socket.clone());
        let transport = match session {
            Some(session) => Transport(Box::new(StreamOwned::new(session, stream))),
            None => Transport(Box::new(stream)),
        };
        let mut driver = Driver { socket, task: None };
        let (sender, task) = driver.block_on(http1::handshake(transport))??;
        driver.task = Some(Box::pin(task));
        Ok(Self {
            driver,
            sender,
            body: None,
        })
    }

    /// Returns the connection unless a response is unfinished or the server has closed it.
    pub(super) fn reuse(mut self) -> Option<Self> {
        let is_idle =
            self.body.is_none() && matches!(self.driver.block_on(self.sender.ready()), Ok(Ok(())));
        (is_idle && self.driver.task.is_some()).then_some(self)
    }

    pub(super) fn send(&mut self, request: hyper::Request<Full<Bytes>>) -> Result<u16> {
        let response = self.driver.block_on(self.sender.send_request(request))??;
        let code = response.status().as_u16();
        self.body = Some(response.into_body());
        Ok(code)
    }

    pub(super) fn chunk(&mut self, buffer: &mut Vec<u8>) -> Result<bool> {
        if let Some(body) = &mut self.body
            && let Some(frame) = self.driver.block_on(body.frame())?
        {
            buffer.extend_from_slice(&frame?.into_data().unwrap_or_default());
        } else {
            self.body = None;
        }
        Ok(self.body.is_some())
    }
}

type Task = http1::Connection<Transport, Full<Bytes>>;

struct Driver {
    socket: Arc<TcpStream>,
    /// The future that does hyper's I/O, until the connection ends. Its errors reach the request or the body.
    task: Option<Pin<Box<Task>>>,
}

impl Driver {
    fn block_on<T>(&mut self, future: impl Future<Output = T>) -> io::Result<T> {
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let (mut future, mut context) = (pin!(future), Context::from_waker(&waker));
        loop {
            drop(
                self.task
                    .take_if(|task| task.as_mut().poll(&mut context).is_ready()),
            );
            if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
                return Ok(output);
            }
            // Unless one future has woken the other, both wait for input.
            if !woken.0.swap(false, Ordering::Relaxed)
                && let Err(error) = self.socket.peek(&mut [0])
                && error.kind() != ErrorKind::Interrupted
            {
                return Err(name_timeout(error));
            }
        }
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Writes block. Reads do not, because hyper also reads from an idle connection, to notice its end.
struct Socket(Arc<TcpStream>);

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(recv(self.0.as_raw_fd(), buffer, MsgFlags::MSG_DONTWAIT)?)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self.0).write_all(bytes).map_err(name_timeout)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

trait Stream: Read + Write + Send + Sync {}

impl<T: Read + Write + Send + Sync> Stream for T {}

/// A [`Socket`], with or without TLS.
struct Transport(Box<dyn Stream>);

impl hyper::rt::Read for Transport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        mut cursor: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let mut record = [0; 16 << 10];
        let limit = cursor.remaining().min(record.len());
        match self.0.read(&mut record[..limit]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
            read => Poll::Ready(read.map(|length| cursor.put_slice(&record[..length]))),
        }
    }
}

impl hyper::rt::Write for Transport {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(self.0.write(bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.flush())
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
