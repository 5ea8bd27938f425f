// The pages of stacks: the list, a single stack, and the deploy of a file.

import { mayChange, mayDeployStack } from "../rights.js";
import { showDeploying } from "../stacks/deploying.js";
import { showStackList } from "../stacks/list.js";
import { showStack } from "../stacks/one.js";

export function show(root, context) {
  if (context.parameters.name !== undefined) return showStack(root, context);
  if (
    context.parameters.deploy !== undefined &&
    mayChange &&
    (!context.parameters.deploy || mayDeployStack(context.parameters.deploy))
  ) {
    return showDeploying(root, context);
  }
  return showStackList(root, context);
}
