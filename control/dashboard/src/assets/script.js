// Live page updates, log following, and shells.
'use strict';

const REFRESH_MS = 5000;
const LOG_LINES_MAX = 10000;

const one = (selector) => document.querySelector(selector);

// Makes an element equal to another one. Elements that stay keep the focus and their scroll position.
function morph(old, now) {
  if (old.nodeType !== now.nodeType || old.nodeName !== now.nodeName) return old.replaceWith(now);
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== now.data) old.data = now.data;
    return;
  }
  for (const { name, value } of now.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const { name } of [...old.attributes]) {
    // Elements that the user has opened stay open.
    if (!now.hasAttribute(name) && name !== 'open') old.removeAttribute(name);
  }
  const [before, after] = [[...old.childNodes], [...now.childNodes]];
  after.forEach((child, place) => (before[place] ? morph(before[place], child) : old.append(child)));
  before.slice(after.length).forEach((child) => child.remove());
}

// Fetches the page again, and replaces the part that changes.
let fetching = null;
async function refresh() {
  const live = one('#live');
  if (!live) return;
  fetching?.abort();
  fetching = new AbortController();
  try {
    const response = await fetch(location.href, { signal: fetching.signal });
    // The user is signed out.
    if (response.redirected) return location.assign(response.url);
    const now = new DOMParser().parseFromString(await response.text(), 'text/html').querySelector('#live');
    if (now) morph(live, now);
  } catch (error) {
    // The server is unreachable, or a newer request replaced this one. The next refresh retries.
    if (error.name !== 'AbortError') console.warn(error);
  }
}

setInterval(() => {
  if (!document.hidden && String(getSelection()) === '') refresh();
}, REFRESH_MS);

// On a phone, the menu may be wider than the screen.
one('nav [aria-current]')?.scrollIntoView({ block: 'nearest', inline: 'center' });

for (const field of document.querySelectorAll('[data-submits]')) {
  field.addEventListener('change', () => field.form.requestSubmit());
}

// Filters while the user types, without a new page.
const filter = one('[data-filter]');
if (filter) {
  let waits;
  const apply = () => {
    history.replaceState(null, '', '?' + new URLSearchParams(new FormData(filter.form)));
    refresh();
  };
  filter.addEventListener('input', () => {
    clearTimeout(waits);
    waits = setTimeout(apply, 200);
  });
  filter.form.addEventListener('submit', (event) => {
    event.preventDefault();
    apply();
  });
}

addEventListener('keydown', (event) => {
  const search = one('input[type=search]');
  if (event.key !== '/' || !search || event.target.matches('input, select, textarea')) return;
  event.preventDefault();
  search.focus();
});

// The map of connections. The server sends it whenever it changes.
const map = one('[data-stream]');
if (map) {
  // Fades all but one workload, its lines, and the workloads at their other ends.
  const highlight = () => {
    const chosen = (one('.workload:hover') ?? one('.workload:focus'))?.dataset.name;
    const near = new Set();
    for (const line of map.querySelectorAll('[data-from]')) {
      const ends = [line.dataset.from, line.dataset.to];
      const isShown = !chosen || ends.includes(chosen);
      line.classList.toggle('faded', !isShown);
      if (isShown) ends.forEach((end) => near.add(end));
    }
    for (const box of map.querySelectorAll('.workload')) box.classList.toggle('faded', !near.has(box.dataset.name));
  };
  for (const type of ['pointerover', 'pointerleave', 'focusin', 'focusout']) map.addEventListener(type, highlight);

  new EventSource(map.dataset.stream).addEventListener('message', ({ data }) => {
    const now = map.cloneNode(false);
    now.append(...new DOMParser().parseFromString(data, 'text/html').body.childNodes);
    morph(map, now);
    highlight();
  });
}

// The log of a container.
const log = one('#log');
if (log) {
  const state = one('#log-state');
  const search = one('[data-searches]');
  let lines = [];
  let rest = '';
  const isAtEnd = () => log.scrollHeight - log.scrollTop - log.clientHeight < 24;
  const draw = (added) => {
    const follows = isAtEnd();
    const wanted = search.value.toLowerCase();
    const shown = (line) => line.toLowerCase().includes(wanted);
    if (added) log.append(added.filter(shown).map((line) => line + '\n').join(''));
    else log.textContent = lines.filter(shown).map((line) => line + '\n').join('');
    if (follows) log.scrollTop = log.scrollHeight;
  };
  search.addEventListener('input', () => draw());
  one('[data-wraps]').addEventListener('change', (event) => log.classList.toggle('wraps', event.target.checked));
  const follow = async () => {
    const response = await fetch(log.dataset.source + '&follow=true');
    if (!response.ok) throw new Error(await response.text());
    state.textContent = 'Following.';
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (;;) {
      const { done, value } = await reader.read();
      if (done) break;
      const added = (rest + value).split('\n');
      rest = added.pop();
      lines.push(...added);
      const isFull = lines.length > LOG_LINES_MAX;
      if (isFull) lines = lines.slice(-LOG_LINES_MAX / 2);
      draw(isFull ? null : added);
    }
    state.textContent = 'The log has ended.';
  };
  follow().catch((error) => { state.textContent = error.message; });
}

// A minimal terminal: handles newlines, carriage returns and backspaces, and ignores the rest.
class Screen {
  constructor(element) {
    this.element = element;
    this.last = document.createTextNode('');
    this.column = 0;
    element.append(this.last);
  }

  write(text) {
    const plain = text.replace(/\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(\x07|\x1b\\)|\x1b[@-_]|[\x00-\x07\x0e-\x1f]/g, '');
    let line = this.last.data;
    for (const character of plain) {
      if (character === '\n') {
        this.last.data = line + '\n';
        this.last = document.createTextNode('');
        this.element.append(this.last);
        [line, this.column] = ['', 0];
      } else if (character === '\r') {
        this.column = 0;
      } else if (character === '\b') {
        this.column = Math.max(0, this.column - 1);
      } else {
        line = line.slice(0, this.column) + character + line.slice(this.column + 1);
        this.column += 1;
      }
    }
    this.last.data = line;
    while (this.element.childNodes.length > LOG_LINES_MAX) this.element.firstChild.remove();
    this.element.scrollTop = this.element.scrollHeight;
  }
}

// A shell in a container, over Kubernetes' protocol for remote commands: each message starts with its channel.
const terminal = one('[data-shell]');
if (terminal) {
  const [STDIN, ERROR, RESIZE] = [0, 3, 4];
  const state = one('#shell-state');
  const command = one('#command');
  const screen = new Screen(one('#screen'));
  const socket = new WebSocket(new URL(terminal.dataset.shell, location.href.replace(/^http/, 'ws')), [
    'v5.channel.k8s.io',
    'v4.channel.k8s.io',
  ]);
  socket.binaryType = 'arraybuffer';
  const decoder = new TextDecoder();
  const send = (channel, text) => socket.send(new Uint8Array([channel, ...new TextEncoder().encode(text)]));
  state.textContent = 'Connecting…';
  socket.addEventListener('open', () => {
    state.textContent = 'Connected.';
    command.disabled = false;
    command.focus();
    send(RESIZE, JSON.stringify({ Width: 120, Height: 40 }));
  });
  socket.addEventListener('message', ({ data }) => {
    const bytes = new Uint8Array(data);
    const text = decoder.decode(bytes.subarray(1), { stream: bytes[0] !== ERROR });
    if (bytes[0] !== ERROR) return screen.write(text);
    const status = JSON.parse(text);
    const hasEnded = status.status === 'Success' || status.reason === 'NonZeroExitCode';
    state.textContent = hasEnded ? 'The shell has ended.' : status.message;
  });
  socket.addEventListener('close', () => {
    command.disabled = true;
    if (/…|Connected/.test(state.textContent)) state.textContent = 'The connection is closed.';
  });

  const earlier = [];
  let place = 0;
  command.form.addEventListener('submit', (event) => {
    event.preventDefault();
    if (command.value) earlier.push(command.value);
    place = earlier.length;
    send(STDIN, command.value + '\n');
    command.value = '';
  });
  command.addEventListener('keydown', (event) => {
    const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
    if (step) {
      event.preventDefault();
      place = Math.min(Math.max(place + step, 0), earlier.length);
      command.value = earlier[place] ?? '';
    }
    const control = { c: '\x03', d: '\x04' }[event.key];
    if (control && event.ctrlKey && command.selectionStart === command.selectionEnd) {
      event.preventDefault();
      send(STDIN, control);
    }
  });
}
