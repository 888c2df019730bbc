// Declares what the console imports from dom.js, which is not checked itself.

export function find(selector: string): HTMLElement;
export function make<Tag extends keyof HTMLElementTagNameMap>(
  tag: Tag,
  attributes?: Record<string, string | null>,
  ...children: (Node | string | null)[]
): HTMLElementTagNameMap[Tag];
export function prose(text: string): (Node | string)[];
export function bytes(count: number): string;
export function rate(eventsPerSecond: number): string;
export function clock(time: string): string;
export function show(element: HTMLElement, data: unknown, children: () => (Node | string)[]): void;
export function toned(tone: string, ...children: (Node | string | null)[]): HTMLLIElement;
