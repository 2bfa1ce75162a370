// Fetches the page again twice a second and puts the new picture in the place of the old one.
"use strict";
const silence = document.getElementById("silence");
let heard = Date.now();

async function refresh() {
  if (!document.hidden) {
    try {
      const answer = await fetch("/", { signal: AbortSignal.timeout(5000) });
      if (!answer.ok) throw new Error(answer.status);
      const page = new DOMParser().parseFromString(await answer.text(), "text/html");
      document.querySelector("main").replaceWith(page.querySelector("main"));
      heard = Date.now();
      silence.hidden = true;
    } catch {
      silence.textContent = `The agent has not responded for ${Math.round((Date.now() - heard) / 1000)} s. This page is out of date.`;
      silence.hidden = false;
    }
  }
  setTimeout(refresh, 500);
}
setTimeout(refresh, 500);
