// The login of this browser tab. Every change is announced by the window's event "session".

export const session = {
  get name() { return sessionStorage.getItem("user") || ""; },
  get token() { return sessionStorage.getItem("token") || ""; },
  // The console shows only the login form meanwhile.
  needsLogin: false,

  /** @param {string} name @param {string} token Both empty if the cluster needs no login. */
  begin(name, token) {
    sessionStorage.setItem("user", name);
    sessionStorage.setItem("token", token);
    this.needsLogin = false;
    dispatchEvent(new Event("session"));
  },

  end() {
    if (this.needsLogin) return;
    sessionStorage.clear();
    this.needsLogin = true;
    dispatchEvent(new Event("session"));
  },

  /** The name of the user, once somebody is logged in. */
  async nextUser() {
    while (this.needsLogin) await new Promise((proceed) => addEventListener("session", proceed, { once: true }));
    return this.name;
  },
};
