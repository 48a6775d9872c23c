"use strict";

// When the page's content arrived, and the access token with which it was requested, if any.
let loadedAt, pageToken;

// Sends a request to this node.
function send(url, options = {}, token = pageToken) {
  const authorization = token ? { Authorization: `Bearer ${token}` } : {};
  return fetch(url, { ...options, headers: { ...options.headers, ...authorization }, cache: "no-store" });
}

function parseHtml(text) {
  return new DOMParser().parseFromString(text, "text/html");
}

// Patches `current` to match `next`. Only nodes that differ are changed, which preserves focus, selection and scroll position.
function patchElement(current, next) {
  for (const { name } of [...current.attributes]) if (!next.hasAttribute(name)) current.removeAttribute(name);
  for (const { name, value } of next.attributes) if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  const children = [...next.childNodes];
  while (current.childNodes.length > children.length) current.lastChild.remove();
  children.forEach((child, index) => {
    const old = current.childNodes[index];
    if (!old) current.append(child);
    else if (old.nodeName !== child.nodeName || old.id !== child.id) old.replaceWith(child);
    else if (child.nodeType === Node.ELEMENT_NODE) patchElement(old, child);
    else if (old.data !== child.data) old.data = child.data;
  });
}

// Yields the data of server-sent events. An `EventSource` could not send the access token.
async function* readEvents(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const events = (rest + chunk.value).split("\n\n");
    rest = events.pop();
    for (const event of events) yield JSON.parse(event.slice("data: ".length));
  }
}

// Updates a page while it is visible.
function startLiveUpdates(main) {
  let connection, updatedAt = new Date();
  const disconnect = () => connection?.abort();
  const connect = async () => {
    disconnect();
    connection = new AbortController();
    const { signal } = connection;
    let updateCount = 0;
    try {
      const response = await send(main.dataset.live + location.search, { headers: { Accept: "text/event-stream" }, signal });
      if (response.status === 401) return location.reload();
      if (!response.ok) throw new Error(response.statusText);
      for await (const html of readEvents(response)) {
        const next = parseHtml(`<main>${html}</main>`).querySelector("main");
        for (const { name, value } of main.attributes) next.setAttribute(name, value);
        patchElement(main, next);
        updatedAt = new Date();
        document.body.classList.remove("stale");
        // A browser opens at most six connections to a node, so further pages load only if this one releases its own.
        if (++updateCount === 3) return connect();
      }
    } catch {
      // A failed stream is treated like one that has ended.
    }
    if (signal.aborted) return;
    document.querySelector("#stale").textContent = `This node is not responding. The page was last updated at ${updatedAt.toLocaleTimeString()}. Reconnecting.`;
    document.body.classList.add("stale");
    setTimeout(() => signal.aborted || connect(), 2000);
  };
  document.addEventListener("visibilitychange", () => (document.hidden ? disconnect() : connect()));
  addEventListener("pagehide", disconnect);
  connect();
}

// Copies a sibling's content type, line ending style and expiry from its data attributes to the form, so that an edit preserves them.
function copyMetadata(form, { kind: contentType = "", crlf, left: ttlMs, until: expiresAt = "" }) {
  form.elements.type.value = contentType;
  form.original = { crlf: crlf !== undefined, ttlMs };
  const keepExpiry = form.querySelector(".keeps");
  keepExpiry.hidden = ttlMs === undefined;
  keepExpiry.querySelector("span").textContent = expiresAt;
}

// Returns the body and the TTL query parameter of a PUT. `ttl` is undefined if the expiry to preserve has already passed.
function buildPut({ original = {}, elements }) {
  const text = original.crlf ? elements.value.value.replaceAll("\n", "\r\n") : elements.value.value;
  // The body is a Blob because `fetch` would add a default content type to a string.
  const body = new Blob([text]);
  if (original.ttlMs === undefined || !elements.keeps.checked) return { body, ttl: "" };
  const remainingMs = original.ttlMs - (Date.now() - loadedAt);
  return { body, ttl: remainingMs > 0 ? `&ttl=${remainingMs}ms` : undefined };
}

// Percent-encodes the key in an input field, which starts out with the prefix of the page.
function encodeNewKey({ value, defaultValue, dataset }) {
  return value.startsWith(defaultValue) ? dataset.prefix + encodeURIComponent(value.slice(defaultValue.length)) : encodeURIComponent(value);
}

// Returns the syntax error in a value whose content type is JSON, or undefined.
function findJsonError({ type, value }) {
  try {
    if (/^[^;]*[/+]json\s*(;|$)/i.test(type.value)) JSON.parse(value.value);
  } catch (error) {
    return error.message;
  }
}

// Submits a write or a delete through the HTTP API. Browsers do not allow such requests from other origins.
async function submitWrite(form, button) {
  const { put, remove, context, match } = form.dataset;
  const key = remove ?? put ?? encodeNewKey(form.elements.key);
  // These headers ensure that the request replaces only the values that the page displayed.
  const headers = context ? { "Mangrove-Context": context } : match ? { "If-Match": match } : { "If-None-Match": "*" };
  const output = form.querySelector("output");
  output.textContent = "";
  const { body, ttl } = remove === undefined ? buildPut(form) : { ttl: "" };
  if (ttl === undefined) {
    output.textContent = "The value has expired since this page was loaded, so nothing was written.";
    return;
  }
  const jsonError = body && button?.name !== "anyway" && findJsonError(form.elements);
  if (jsonError) {
    const anyway = Object.assign(document.createElement("button"), { name: "anyway", textContent: "Write anyway" });
    output.replaceChildren(`The value is not valid JSON, so nothing was written: ${jsonError}. `, anyway);
    return;
  }
  if (body && form.elements.type.value) headers["Content-Type"] = form.elements.type.value;
  try {
    const write = (level) => send(`/v1/kv?key=${key}${ttl}${level}`, { method: body ? "PUT" : "DELETE", headers, body });
    let response = await write("");
    // Without a majority, this node checks the condition by itself. A concurrent write then becomes a sibling.
    if (response.status === 503 && (await response.clone().json()).type.endsWith(":undecided")) response = await write("&w=1");
    if (response.ok) location.assign(`/dashboard/key?key=${key}`);
    else if (response.status === 412) {
      const link = Object.assign(document.createElement("a"), { href: `/dashboard/key?key=${key}`, textContent: "Look at it" });
      output.replaceChildren("The key has a value that this page does not show, so nothing was written. ", link, " first.");
    } else output.textContent = (await response.json()).detail;
  } catch {
    output.textContent = "This node is not responding, so the write may or may not have been stored. Check the key before you try again.";
  }
}

// Undoes a change, or returns a key to its state before it. A large range delete needs several requests.
async function submitUndo(form) {
  const [output, headers, problems] = [form.querySelector("output"), { "Content-Type": "application/json" }, []];
  const { undo: id, restores: key } = form.dataset;
  const [path, request] = key ? ["/v1/history/restore", { key, to: id }] : ["/v1/undo", { id }];
  let start, restored = 0, newer = 0;
  output.textContent = "Working\u2026";
  try {
    do {
      const response = await send(path, { method: "POST", headers, body: JSON.stringify({ ...request, start }) });
      const result = await response.json();
      problems.push(...(result.problems ?? [result.detail]));
      restored += (result.restored ?? 0) + (result.deleted ?? 0);
      newer += result.newer ?? 0;
      problems.push(...(result.locked_keys ?? []).map((name) => `${name} is a lock, and was left alone.`));
      start = result.next;
    } while (start);
  } catch {
    problems.push("This node is not responding. It is safe to try again.");
  }
  if (newer) problems.push(`Keys that were changed later, and left alone: ${newer}.`);
  if (restored && !problems.length) location.reload();
  else output.textContent = `Keys restored: ${restored}. ${problems.join(" ") || "Nothing is left to undo."}`;
}

// Sends a request that changes an access token. A successful response goes to `onSuccess`, and an error to the form.
async function changeToken(form, path, request, onSuccess) {
  const [output, button] = ["output", "button"].map((selector) => form.querySelector(selector));
  output.textContent = "";
  button.disabled = true;
  try {
    const response = await send(path, request);
    if (response.ok) await onSuccess(response);
    else output.textContent = (await response.json()).detail;
  } catch {
    output.textContent = "This node is not responding, so the list may be out of date.";
  }
  button.disabled = false;
}

function createToken(form) {
  const { name, holder, read, write, scope, ttl } = Object.fromEntries(new FormData(form));
  const prefixes = (text) => text.split(/[\r\n]/).filter(Boolean).map((line) => (line === "*" ? "" : encodeURIComponent(line)));
  const rights = { agent: { report: true }, leaf: { follow: "leaf" }, relay: { follow: "relay" }, admin: { admin: true } }[holder];
  const body = JSON.stringify({ name, read: prefixes(read), write: prefixes(write), scope: scope ? prefixes(scope) : undefined, ttl: ttl || undefined, ...rights });
  changeToken(form, "/v1/tokens", { method: "POST", headers: { "Content-Type": "application/json" }, body }, async (response) => {
    const created = document.querySelector("#created");
    created.querySelector("pre").textContent = (await response.json()).token;
    created.querySelector("b").textContent = name;
    created.hidden = false;
    form.reset();
    // The browser's Back button must not reveal the secret.
    addEventListener("pagehide", () => {
      created.hidden = true;
      created.querySelector("pre").textContent = "";
    });
    // A reload would discard the secret, so only the list is replaced.
    const page = parseHtml(await (await send(location.href)).text());
    document.querySelector("#tokens").replaceChildren(...page.querySelector("#tokens").childNodes);
    revealScriptedElements();
  });
}

function revokeToken(form) {
  changeToken(form, `/v1/tokens/${form.dataset.revokes}`, { method: "DELETE" }, (response) => {
    const warning = response.headers.get("Mangrove-Warning");
    if (warning) form.querySelector("output").textContent = warning;
    else location.reload();
  });
}

// Saves a value. The browser would follow the link without the access token.
async function download(link) {
  link.parentElement.querySelector("output")?.remove();
  try {
    const response = await send(link.href);
    if (!response.ok) throw new Error((await response.json()).detail);
    // The blob has this page's origin and no sandbox, so it must not have a type that a browser would run.
    const href = URL.createObjectURL(new Blob([await response.arrayBuffer()], { type: "application/octet-stream" }));
    Object.assign(document.createElement("a"), { href, download: link.download }).click();
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
  } catch (error) {
    link.after(Object.assign(document.createElement("output"), { textContent: ` The download failed: ${error.message}` }));
  }
}

function useSibling(sibling) {
  const textarea = document.querySelector("#value");
  textarea.value = sibling.querySelector("pre").textContent;
  textarea.required = false;
  copyMetadata(textarea.form, sibling.dataset);
  textarea.focus();
}

function revealScriptedElements() {
  for (const element of document.querySelectorAll("[data-script]")) element.hidden = false;
}

function startPage() {
  loadedAt = Date.now();
  revealScriptedElements();
  const [form, latest] = ["form[data-put]", "article.value"].map((selector) => document.querySelector(selector));
  if (form && latest) copyMetadata(form, latest.dataset);
  const main = document.querySelector("main[data-live]");
  if (main) startLiveUpdates(main);
}

function showSignInForm(error = "") {
  Object.assign(document.querySelector("#sign-in [role=alert]"), { textContent: error, hidden: !error });
  document.querySelector("#sign-in").hidden = false;
  document.querySelector("#token").focus();
}

// Replaces the sign-in page with the page that this URL has for the token.
async function signIn(token) {
  if (document.body.ariaBusy) return;
  document.body.ariaBusy = "true";
  try {
    const response = await send(location.href, {}, token);
    if (response.status === 401) {
      forgetToken();
      const form = parseHtml(await response.text()).querySelector("#sign-in");
      return showSignInForm(form?.dataset.reason ?? "The access token was refused.");
    }
    saveToken(token);
    if (response.headers.get("Content-Type") === "application/problem+json") return showSignInForm((await response.json()).detail);
    const page = parseHtml(await response.text());
    if (!page.querySelector("#main")) throw new Error(`the response has the status ${response.status}`);
    pageToken = token;
    document.title = page.title;
    document.body.replaceWith(page.body);
    startPage();
    restoreScrollPosition();
  } catch (error) {
    showSignInForm(`The page could not be loaded: ${error.message}.`);
  } finally {
    document.body.ariaBusy = null;
  }
}

// The content arrives too late for the browser to do this.
function restoreScrollPosition() {
  if (history.state) scrollTo(0, history.state.scrollY);
  else document.getElementById(location.hash.slice(1))?.scrollIntoView();
  addEventListener("scrollend", () => history.replaceState({ scrollY }, ""));
}

function signOut() {
  endAllSessions();
  location.reload();
}

// Removes a page whose session has ended, in another tab or while the page was in the browser's back/forward cache.
function checkSession() {
  if (!pageToken || pageToken === readToken()) return;
  document.body.replaceChildren();
  location.reload();
}

document.addEventListener("submit", (event) => {
  const signsIn = (form) => signIn(form.elements.token.value.trim());
  const handlers = { writes: submitWrite, undo: submitUndo, createsToken: createToken, revokes: revokeToken, signsIn, signsOut: signOut };
  const kind = Object.keys(handlers).find((name) => name in event.target.dataset);
  if (!kind) return;
  event.preventDefault();
  handlers[kind](event.target, event.submitter);
});
document.addEventListener("click", (event) => {
  if (event.target.matches(".use")) useSibling(event.target.closest("article"));
  if (pageToken && event.target.matches("a[download]")) {
    event.preventDefault();
    download(event.target);
  }
});
addEventListener("storage", checkSession);
addEventListener("pageshow", checkSession);

if (!document.querySelector("#sign-in")) startPage();
else if (readToken()) signIn(readToken());
else {
  showSignInForm();
  borrowToken(signIn);
}
