//! Stands for your own protocol: a request and its answer, as lines of JSON. The log does not travel
//! here.
//!
//! With a secret, both ends first exchange random numbers, and sign what follows. Without one, a port
//! is on loopback and admits only its own user and root.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use outrigger::tls::Secret;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::login::{self, Login, SECRET_VARIABLE, Sender, Signed};
use crate::{Error, random};

const TIMEOUT: Duration = Duration::from_secs(60);
/// A lack of file descriptors makes every `accept` fail at once, until some client has left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const MAX_LINE_BYTES: u64 = 1 << 20;

/// The first message of a client that has a secret. The server answers with its own nonce.
#[derive(Serialize, Deserialize)]
enum Greeting {
    WithSecret { nonce: u128 },
}

pub(crate) fn call<A: DeserializeOwned>(
    address: &str,
    request: &impl Serialize,
) -> Result<A, Error> {
    let stream = TcpStream::connect(address)
        .map_err(|error| format!("cannot connect to {address}: {error}"))?;
    let Some(secret) = &login::secret()? else { return exchange(&stream, address, request) };

    let client_nonce = random()?;
    let server_nonce = exchange(&stream, address, &Greeting::WithSecret { nonce: client_nonce })?;
    let login = Login { secret, client_nonce, server_nonce };

    let answer = exchange(&stream, address, &login.sign(Sender::Client, request)?)?;
    login.verify(Sender::Server, &answer)
}

fn exchange<A: DeserializeOwned>(
    stream: &TcpStream,
    address: &str,
    message: &impl Serialize,
) -> Result<A, Error> {
    send(stream, message)?;

    let answer: Result<A, String> = receive(stream).map_err(|error| {
        format!("{address} did not answer, so the request may still take effect: {error}")
    })?;
    Ok(answer?)
}

pub(crate) struct Port {
    listener: TcpListener,
    secret: Option<Secret>,
}

impl Port {
    pub(crate) fn bind(address: &str) -> Result<Self, Error> {
        let secret = login::secret()?;
        let listener = TcpListener::bind(address)
            .map_err(|error| format!("cannot listen on {address}: {error}"))?;

        if secret.is_none() && !listener.local_addr()?.ip().is_loopback() {
            let reason = format!("{address} is not on loopback, so it needs {SECRET_VARIABLE}");
            return Err(reason.into());
        }
        Ok(Self { listener, secret })
    }

    /// Answers each connection on a thread of its own, and never returns.
    pub(crate) fn serve<R: DeserializeOwned, A: Serialize>(
        &self,
        answer: &(impl Fn(R) -> Result<A, Error> + Sync),
    ) {
        std::thread::scope(|scope| {
            for stream in self.listener.incoming() {
                let stream = match stream {
                    Ok(stream) => stream,
                    Err(error) => {
                        eprintln!("cannot accept a client: {error}");
                        std::thread::sleep(ACCEPT_PAUSE);
                        continue;
                    }
                };

                scope.spawn(move || match &self.secret {
                    Some(secret) => reply(&stream, answer_signed(&stream, secret, answer)),
                    None => reply(&stream, answer_same_user(&stream, answer)),
                });
            }
        });
    }
}

fn answer_signed<R: DeserializeOwned, A: Serialize>(
    stream: &TcpStream,
    secret: &Secret,
    answer: impl Fn(R) -> Result<A, Error>,
) -> Result<Signed, Error> {
    let Ok(Greeting::WithSecret { nonce }) = receive(stream) else {
        return Err(format!("this port needs the secret in {SECRET_VARIABLE}").into());
    };
    let login = Login { secret, client_nonce: nonce, server_nonce: random()? };
    reply(stream, Ok(login.server_nonce));

    let request = login.verify(Sender::Client, &receive(stream)?)?;
    login.sign(Sender::Server, &answer(request)?)
}

fn answer_same_user<R: DeserializeOwned, A>(
    stream: &TcpStream,
    answer: impl Fn(R) -> Result<A, Error>,
) -> Result<A, Error> {
    outrigger::check_same_user(stream)?;
    answer(receive(stream)?)
}

fn reply(stream: &TcpStream, answer: Result<impl Serialize, Error>) {
    // A caller that has left needs no answer.
    send(stream, &answer.map_err(|error| error.to_string())).ok();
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
