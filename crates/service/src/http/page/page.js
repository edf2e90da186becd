// Keeps the page up to date: it is fetched anew, and what has changed is changed in place.
const PAUSE_MS = 2000, LIMIT_MS = 5000;
let answered = Date.now(), timer, asking = false;

function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (old.nodeType !== Node.ELEMENT_NODE) return void (old.data = fresh.data);
  for (const {name, value} of fresh.attributes) old.setAttribute(name, value);
  for (const name of old.getAttributeNames()) if (name !== 'open' && !fresh.hasAttribute(name)) old.removeAttribute(name);
  const [was, is] = [[...old.childNodes], [...fresh.childNodes]];
  is.forEach((child, at) => at < was.length ? update(was[at], child) : old.append(child));
  was.slice(is.length).forEach(child => child.remove());
}

async function refresh() {
  if (asking) return;
  asking = true;
  clearTimeout(timer);
  try {
    const answer = await fetch(location.origin + location.pathname, {cache: 'no-store', signal: AbortSignal.timeout(LIMIT_MS)});
    if (!answer.ok) throw answer.status;
    const fresh = new DOMParser().parseFromString(await answer.text(), 'text/html');
    // Another version has another script, which this page may not run.
    if (fresh.querySelector('script')?.text !== document.querySelector('script').text) return location.reload();
    for (const part of ['title', '#icon', 'body']) update(document.querySelector(part), fresh.querySelector(part));
    answered = Date.now();
  } catch {
    document.title = document.title.replace(/^[^\u00b7]+/, 'No answer ');
    document.body.className = 'gone';
    document.querySelector('#gone').hidden = false;
    document.querySelector('#age').textContent = `${Math.round((Date.now() - answered) / 1000)} s`;
  }
  asking = false;
  timer = setTimeout(refresh, PAUSE_MS);
}

document.documentElement.className = 'scripted';
document.addEventListener('visibilitychange', () => document.hidden || refresh());
document.addEventListener('click', async ({target}) => {
  if (target.className !== 'copy') return;
  const command = target.previousElementSibling;
  getSelection().selectAllChildren(command);
  // Without TLS, browsers offer the clipboard only to pages of this machine.
  const copied = await navigator.clipboard?.writeText(command.textContent).then(() => true, () => false);
  target.textContent = copied || document.execCommand('copy') ? 'Copied' : 'Selected';
});
timer = setTimeout(refresh, PAUSE_MS);
