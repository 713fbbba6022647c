//! Who may use the port on which an embedder's instance serves its clients.

use outrigger_net::Tls;

/// How the ports of a cluster are secured, and so how an instance should secure its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientAccess {
    /// Clients need a certificate. Use [`accept_tls`](crate::ClusterInstance::accept_tls).
    Tls,
    /// Only this user and root are admitted. Use [`check_same_user`](outrigger_net::check_same_user).
    SameUser,
    /// The administrator has set `plaintext`, which admits everybody.
    Everybody,
}

/// The settings of an instance that secure its ports.
#[derive(Clone, Debug)]
pub struct PortSecurity {
    pub(crate) tls: Option<Tls>,
    pub(crate) plaintext: bool,
}

impl PortSecurity {
    pub(crate) const fn access(&self) -> ClientAccess {
        match (&self.tls, self.plaintext) {
            (Some(_), _) => ClientAccess::Tls,
            (None, false) => ClientAccess::SameUser,
            (None, true) => ClientAccess::Everybody,
        }
    }
}
