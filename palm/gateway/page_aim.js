// Keeps a click from reaching a button that has just taken the place of another control, as when a row above it leaves.

const AIM_MS = 1_000;  // how long it takes to notice that the page has changed
let vacatedPlaces = [], aimTimer;

const controlName = control => control.dataset.key ?? control;
const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;

const visiblePlaces = selector => new Map([...byId("main").querySelectorAll(selector)]
  .map(control => [control, control.getBoundingClientRect()]).filter(([, box]) => box.bottom > 0 && box.top < innerHeight));

// Call `render`, and then disable each action button that is where another control was a moment ago.
function guardingAim(render) {
  const controls = "button, a, summary", before = visiblePlaces(controls);
  render();
  const now = performance.now(), after = visiblePlaces(controls);
  vacatedPlaces = vacatedPlaces.filter(place => place.until > now);
  for (const [control, box] of before) {
    const current = after.get(control);
    if (current?.top !== box.top || current.left !== box.left) vacatedPlaces.push({name: controlName(control), box, until: now + AIM_MS});
  }
  for (const [control, box] of after) {
    if (control.matches("button.action") && vacatedPlaces.some(place => place.name !== controlName(control) && overlap(place.box, box))) {
      control.disabled = true;
    }
  }
  clearTimeout(aimTimer);
  if (vacatedPlaces.length) aimTimer = setTimeout(draw, vacatedPlaces[0].until - now);
}
