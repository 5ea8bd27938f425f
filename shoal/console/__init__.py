"""Web console: a small HTTP server and a frontend of plain ES modules.

    browser (page/) -> server.py -> api_client.py -> daemon API, with the user's permissions

`auth/session.py` defines the authentication interface. There are two deployment modes:
- Local: `shoal console` runs in the user's process. Browsers authenticate with a token or pairing code
  (auth/local.py, guards.py).
- Hosted: a console process runs on each manager (hosted.py). Users sign in to their accounts (auth/hosted.py,
  auth/login.py, page/enter/).

The server contains no orchestration logic. It has four groups of endpoints:
- `/api/PATH` proxies the requests that api_allowlist.py permits to the daemon.
- `/api/stacks/...` validates and deploys stack files like `shoal stack` (stacks.py), and summarizes stacks
  (summary.py). `/api/lines/...` reads and edits service options (service_editor/).
- `/live` multiplexes a page's streams over one WebSocket (live.py, channels.py).
- `/terminal` is a WebSocket for a shell in a task (terminal.py). The frontend opens one with
  go(`/tasks/${id}/terminal`).

Frontend modules in page/js/:

    main.js    Router (ROUTES), header and connection-lost banner. Each page is pages/NAME.js, exporting
                   show(root, {model, api, live, go, parameters, keys}) -> cleanup function
               root is an empty element. parameters holds the route's :names and query. keys({l: ["Log",
               act]}) binds shortcuts while the page is open. go("/services/web") navigates, as does a
               plain <a href="/nodes">.
    model.js   model.now is the cluster state: {name, touch: "reading" | "live" | "lost", why, heard, index,
               leader, nodes, services, tasks, networks, secrets, configs}. Collections are Maps keyed by
               ID. A task is {id, service, name, slot, node, state, desired, ready, reason, exit, spec,
               since}; other objects are API JSON. model.listen(callback) returns an unsubscribe function.
               Callbacks run asynchronously after changes, at most once per frame. Pure helpers:
               modelOf(lists), apply(model, events), taskName(model, task), nodeName(model, id).
    api.js     get(path), post(path, body, headers) and remove(path) return the response JSON or throw
               Refused {status, message} with the daemon's error. list(path) -> {index, value}.
               path`/services/${name}` URL-encodes the name. mayChange is false with --read-only, which
               hides action buttons.
    rights.js  The current user's permissions. isOfSwarm is true in the hosted console.
    deeds.js   deeds([{name, main, ask}]) renders action buttons with confirmation and inline errors.
    live.js    live.subscribe(channel, parameters, onItems, onEnd) returns an unsubscribe function. onEnd
               receives {status, message}. Status 0 means that the connection was lost: resubscribe
               immediately, which waits for the reconnect. Channels (channels.py):
                   events {after}   cluster events; use the model for current state
                   logs {service | services | task, requests, tail, since}   {at, task, node, error, text}
                   stats {task}             {at, processors, memory, limit}, every second
    words.js   Pure formatting helpers: plain, shortened, count, series, when, clock, bytes.
    dom.js     element(name, attributes, ...children), and drawn(...) for SVG. String children become text,
               never HTML. The CSP forbids style="", so set element.style.x instead.
               keepFocus(place, change) preserves keyboard focus while `change` replaces elements.
    again.js   again(ask) retries after network errors and notifies the user. api.js uses it for all reads.
    ui/        Shared components, styled by ui.css: createTable, badge, createTabs, createListPage,
               pageHeader, card and emptyState. Buttons use the classes `main` (primary) and `danger`
               (destructive).
    css/       base.css defines colors, and parts.css styles buttons, tables and fields. Each page has a
               style sheet, listed in bundler.py.
"""
