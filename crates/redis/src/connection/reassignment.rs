//! Keeps a connection open when a new tenant gets databases or channels that the connection's user could access, but does not use.

use super::Connection;
use crate::local_commands::tracking::register_broadcast;
use crate::users::acl::LoginState;

impl<IO> Connection<'_, IO> {
    /// Continues with the user's current permissions, or closes the connection if it uses something that the user has lost.
    #[cold]
    pub(super) fn follow_reassignment(&mut self) {
        // The client may have logged in again since it was marked.
        let state = self.client.login().as_ref().map(self.server.acl.login_check());
        let Some(LoginState::Reassigned(login)) = state else { return };
        if self.session.loses_access_as(&login.user) {
            self.server.revoke(self.client);
        } else {
            self.session.log_in(Some(login), self.client);
            register_broadcast(self.server, &self.session);
        }
    }
}
