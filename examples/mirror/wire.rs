//! Stands for your own protocol: one line of JSON in each direction. The log does not travel here.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Error;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A lack of file descriptors makes every `accept` fail at once, until some client has left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const MAX_LINE_BYTES: u64 = 1 << 20;

pub(crate) fn call<A: DeserializeOwned>(
    address: &str,
    request: &impl Serialize,
) -> Result<A, Error> {
    let stream = TcpStream::connect(address)
        .map_err(|error| format!("cannot connect to {address}: {error}"))?;
    send(&stream, request)?;

    let answer: Result<A, String> = receive(&stream).map_err(|error| {
        format!("{address} did not answer, so the request may still take effect: {error}")
    })?;
    Ok(answer?)
}

pub(crate) fn listen(address: &str) -> Result<TcpListener, Error> {
    Ok(TcpListener::bind(address)
        .map_err(|error| format!("cannot listen on {address}: {error}"))?)
}

/// Answers each connection on a thread of its own, and never returns.
pub(crate) fn serve<R: DeserializeOwned, A: Serialize>(
    listener: &TcpListener,
    answer: &(impl Fn(R) -> Result<A, Error> + Sync),
) {
    std::thread::scope(|scope| {
        for stream in listener.incoming() {
            let stream = match stream {
                Ok(stream) => stream,
                Err(error) => {
                    eprintln!("cannot accept a client: {error}");
                    std::thread::sleep(ACCEPT_PAUSE);
                    continue;
                }
            };

            scope.spawn(move || {
                let answer = admit(&stream)
                    .and_then(|()| receive(&stream))
                    .and_then(answer)
                    .map_err(|error| error.to_string());
                // A caller that has left needs no answer.
                send(&stream, &answer).ok();
            });
        }
    });
}

/// Stands for your own authentication. A loopback port admits only this user and root, while a port
/// at any other address trusts its network.
fn admit(stream: &TcpStream) -> Result<(), Error> {
    if stream.local_addr()?.ip().is_loopback() {
        outrigger::check_same_user(stream)?;
    }
    Ok(())
}

fn send(mut stream: &TcpStream, message: &impl Serialize) -> Result<(), Error> {
    let line = serde_json::to_string(message)? + "\n";
    Ok(stream.write_all(line.as_bytes())?)
}

fn receive<M: DeserializeOwned>(stream: &TcpStream) -> Result<M, Error> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(stream.take(MAX_LINE_BYTES)).read_line(&mut line)?;
    if !line.ends_with('\n') {
        return Err("the connection has closed within a message".into());
    }
    Ok(serde_json::from_str(&line)?)
}
