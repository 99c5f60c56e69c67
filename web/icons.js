// Line icons on a grid of 24 units, and buttons that show one.
import { html } from "./preact.js";

const PATHS = {
  attach: "M19 11.5l-7 7a4.6 4.6 0 0 1-6.5-6.5l7.5-7.5a3 3 0 0 1 4.3 4.3L10 16a1.5 1.5 0 0 1-2.1-2.1L14.5 7.5",
  chats: "M4 5h16v11H9l-5 4zM8 9h8M8 12.5h5",
  close: "M6 6l12 12M18 6L6 18",
  copy: "M9 9h11v11H9zM5 15H4V4h11v1",
  down: "M12 5v14M6 13l6 6 6-6",
  edit: "M4 20l1-4L16 5l3 3L8 19zM14 7l3 3",
  file: "M6 3h8l4 4v14H6zM14 3v4h4M9 12h6M9 16h6",
  memory: "M12 6c-2-1.5-5-2-8-1.5v13c3-.5 6 0 8 1.5 2-1.5 5-2 8-1.5v-13c-3-.5-6 0-8 1.5zv13",
  menu: "M4 7h16M4 12h16M4 17h10",
  more: "M5 12h.5M11.75 12h.5M18.5 12h.5",
  next: "M10 7l5 5-5 5",
  plus: "M12 5v14M5 12h14",
  previous: "M14 7l-5 5 5 5",
  regenerate: "M19.5 13a7.5 7.5 0 1 1-2.2-6.3L20 9.5M20 4.5v5h-5",
  send: "M12 19V5M6 11l6-6 6 6",
  settings: "M4 8h8m4 0h4M4 16h4m4 0h8M12 8a2 2 0 1 0 4 0 2 2 0 1 0-4 0M8 16a2 2 0 1 0 4 0 2 2 0 1 0-4 0",
  stop: "M8 8h8v8H8zM10 10h4v4h-4z",
};

export const Icon = ({ name }) => html`<svg class="icon" viewBox="0 0 24 24" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;

export const IconButton = ({ icon, label, class: extraClass = "", ...rest }) => html`
  <button type="button" class="icon-button ${extraClass}" aria-label=${label} title=${label} ...${rest}><${Icon} name=${icon} /></button>`;
