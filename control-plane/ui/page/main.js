// Starts the page. It is drawn as a function of the URL (route.js) and the cluster's state (store.js).

import { session, signIn } from "./api.js";
import { render } from "./dom.js";
import { drawNow, mount } from "./frame.js";
import { onKey } from "./keys.js";
import { keepLogAtEnd } from "./logs.js";
import { route, takeToken, update } from "./route.js";
import { page } from "./shell.js";

const root = document.getElementById("app") ?? document.body;
let shownPath = "";

function draw() {
  const { title, body } = page();
  render(root, body);
  if (document.title !== title) document.title = title;
  keepLogAtEnd();
}

async function navigate() {
  const token = takeToken();
  if (token !== undefined || !session.cluster) await signIn(token);
  if (token && session.cluster?.selected) update({ ns: session.cluster.selected });
  drawNow();
  // The link that had the focus is gone, and a screen reader should start at the new content.
  if (shownPath && shownPath !== route().path) {
    document.querySelector("main")?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  shownPath = route().path;
}

addEventListener("hashchange", () => void navigate());
// Another tab has signed in.
addEventListener("storage", () => void navigate());
addEventListener("keydown", onKey);
mount(draw);
void navigate();
