"use strict";

// Keeps the access token for the dashboard and for /docs. Session storage belongs to one origin, including its port, and ends
// with the tab. Stored values cannot read it, because the node serves them in a sandbox.

const SESSION_KEY = "mangrove-session";
// A sign-out changes this item of the local storage, which also ends the sessions of tabs that show another site at that time.
const SIGN_OUT_KEY = "mangrove-last-sign-out";
const otherTabs = new BroadcastChannel(SESSION_KEY);

function readToken() {
  try {
    const session = JSON.parse(sessionStorage.getItem(SESSION_KEY));
    if (session?.lastSignOut === localStorage.getItem(SIGN_OUT_KEY)) return session.token;
    forgetToken();
  } catch {
    // A browser that blocks storage can still use a node that requires no token.
  }
}

function saveToken(token) {
  sessionStorage.setItem(SESSION_KEY, JSON.stringify({ token, lastSignOut: localStorage.getItem(SIGN_OUT_KEY) }));
}

function forgetToken() {
  sessionStorage.removeItem(SESSION_KEY);
}

function endAllSessions() {
  forgetToken();
  localStorage.setItem(SIGN_OUT_KEY, Date.now());
}

// A new tab starts with empty storage, so it asks the open ones. If none is signed in, `onToken` is not called.
function borrowToken(onToken) {
  const receive = ({ data }) => {
    if (!data.token) return;
    otherTabs.removeEventListener("message", receive);
    if (!readToken()) onToken(data.token);
  };
  otherTabs.addEventListener("message", receive);
  otherTabs.postMessage({ needsToken: true });
}

otherTabs.addEventListener("message", ({ data }) => {
  if (data.needsToken) otherTabs.postMessage({ token: readToken() });
});
