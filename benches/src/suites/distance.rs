//! A relay that puts a node at a distance, without privileges and on one host.
//!
//! The other nodes know the node by the relay's address. So only the connections that they open are
//! delayed, which include the replication stream to it.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

const BUFFER_BYTES: usize = 64 << 10;

/// Relays the connections to `public` to `private`, until this process exits.
pub(super) fn relay(public: &str, private: String, round_trip: Duration) -> io::Result<()> {
    let listener = TcpListener::bind(public)?;
    thread::spawn(move || {
        for incoming in listener.incoming().flatten() {
            let private = private.clone();
            // A node that is down refuses the connection, and the caller sees it close.
            thread::spawn(move || connect(incoming, &private, round_trip).ok());
        }
    });
    Ok(())
}

fn connect(incoming: TcpStream, private: &str, round_trip: Duration) -> io::Result<()> {
    // The handshake of TCP would have taken a round trip.
    thread::sleep(round_trip);
    let outgoing = TcpStream::connect(private)?;
    incoming.set_nodelay(true)?;
    outgoing.set_nodelay(true)?;

    forward(incoming.try_clone()?, outgoing.try_clone()?, round_trip / 2);
    forward(outgoing, incoming, round_trip / 2);
    Ok(())
}

/// Copies one direction. Reading goes on while earlier bytes wait, so the delay limits no rate.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, in_flight) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..len].to_vec())).is_err() {
                break;
            }
        }
    });

    thread::spawn(move || {
        for (due, bytes) in in_flight {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }

        // This also ends the other direction. The connection may have been reset already.
        to.shutdown(Shutdown::Both).ok();
    });
}
