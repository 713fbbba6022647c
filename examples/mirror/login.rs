//! Stands for your own authentication: both ends of a connection prove that they know the secret.
//!
//! The secret also protects the log, so it never travels. Each message has an HMAC instead, which
//! covers a random number from either end, so that it is worthless on another connection. Messages
//! are not encrypted, because they carry no records.

use outrigger::tls::Secret;
use ring::hmac;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Error;

pub(crate) const SECRET_VARIABLE: &str = "OUTRIGGER_SECRET";

/// Returns the secret of the pair, if it has one.
pub(crate) fn secret() -> Result<Option<Secret>, Error> {
    if std::env::var_os(SECRET_VARIABLE).is_none() {
        return Ok(None);
    }
    Ok(Some(Secret::from_env(SECRET_VARIABLE)?))
}

/// Signs and verifies the request and the answer of one connection.
pub(crate) struct Login<'a> {
    pub(crate) secret: &'a Secret,
    pub(crate) client_nonce: u128,
    pub(crate) server_nonce: u128,
}

/// The sender is signed too, so that a request cannot pass for an answer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sender {
    Client,
    Server,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Signed {
    json: String,
    tag: Vec<u8>,
}

impl Login<'_> {
    pub(crate) fn sign(&self, sender: Sender, message: &impl Serialize) -> Result<Signed, Error> {
        let json = serde_json::to_string(message)?;
        let key = self.keys().next().ok_or("the secret is empty")?;
        let tag = hmac::sign(&key, self.covered(sender, &json).as_bytes());
        Ok(Signed { json, tag: tag.as_ref().to_vec() })
    }

    pub(crate) fn verify<M: DeserializeOwned>(
        &self,
        sender: Sender,
        signed: &Signed,
    ) -> Result<M, Error> {
        let covered = self.covered(sender, &signed.json);
        if !self.keys().any(|key| hmac::verify(&key, covered.as_bytes(), &signed.tag).is_ok()) {
            return Err("the secrets of the client and the server differ".into());
        }
        Ok(serde_json::from_str(&signed.json)?)
    }

    /// During a rotation there are two secrets. The first one signs, and either is accepted.
    fn keys(&self) -> impl Iterator<Item = hmac::Key> {
        let secrets = self.secret.expose().split_ascii_whitespace();
        secrets.map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()))
    }

    fn covered(&self, sender: Sender, json: &str) -> String {
        format!("mirror example {} {} {sender:?} {json}", self.client_nonce, self.server_nonce)
    }
}
