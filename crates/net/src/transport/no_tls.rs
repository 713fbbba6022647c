//! The replacement for `tls` in builds without the feature `tls`. A [`Tls`] cannot be created, so
//! every `Option<Tls>` is `None`, and the code that takes one is the same in both builds.

use crate::error::Error;
use crate::peer_identity::PeerIdentity;

pub(crate) type SecureStream<S> = S;

/// A TLS identity. Creating one needs the feature `tls`.
#[derive(Clone, Debug)]
pub enum Tls {}

impl Tls {
    pub(crate) async fn connect<S>(&self, _: S) -> Result<(SecureStream<S>, PeerIdentity), Error> {
        match *self {}
    }

    pub(crate) fn explain_first_read(&self, _: Error) -> Error {
        match *self {}
    }

    pub(crate) async fn accept<S>(&self, _: S) -> Result<(SecureStream<S>, PeerIdentity), Error> {
        match *self {}
    }
}
