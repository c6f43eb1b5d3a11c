from . import (
    cnn as cnn,
    language_model as language_model,
    lenet as lenet,
    log_cosh as log_cosh,
    logistic as logistic,
    mlp as mlp,
    nonconvex_logistic as nonconvex_logistic,
    quadratic as quadratic,
    resnet as resnet,
    transformer as transformer,
    vgg as vgg,
    wide_resnet as wide_resnet,
)
from ._lookup import names as names, problem as problem, problems as problems
