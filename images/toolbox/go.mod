module stead/images/toolbox

go 1.27
