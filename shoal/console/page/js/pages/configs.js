import { showKeptFiles } from "../stacks/kept_files.js";

export const show = (root, context) => showKeptFiles(root, context, "config");
