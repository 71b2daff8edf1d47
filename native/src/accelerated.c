/* `Accelerated`: calls a function of frames.c, and its Python equivalent if that declines.
 *
 * The C functions therefore only have to recognize valid input. Every error, with its message,
 * comes from Python.
 */
#include "native.h"

typedef struct {
    PyObject_HEAD
    vectorcallfunc call;
    const FrameCodec *codec;
    PyObject *fallback;
    PyObject *context;
    PyObject *attributes;
} Accelerated;

static PyObject *call(PyObject *object, PyObject *const *args, size_t flags, PyObject *keywords) {
    Accelerated *self = (Accelerated *)object;
    if (!keywords && PyVectorcall_NARGS(flags) == self->codec->args_count) {
        PyObject *result = self->codec->function(PySequence_Fast_ITEMS(self->context), args);
        if (result || (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)))
            return result;
        PyErr_Clear();
    }
    return PyObject_Vectorcall(self->fallback, args, flags, keywords);
}

static PyObject *accelerated_new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    const char *name;
    PyObject *fallback, *context;
    if (!PyArg_ParseTuple(args, "sOO!", &name, &fallback, &PyTuple_Type, &context))
        return NULL;
    const FrameCodec *codec = frame_codecs;
    while (codec->name && strcmp(codec->name, name))
        codec++;
    if (!codec->name || PyTuple_GET_SIZE(context) != codec->context_size)
        return PyErr_Format(PyExc_ValueError, "no native function %s with this context", name);
    Accelerated *self = (Accelerated *)type->tp_alloc(type, 0);
    if (self) {
        self->call = call;
        self->codec = codec;
        self->fallback = Py_NewRef(fallback);
        self->context = Py_NewRef(context);
    }
    return (PyObject *)self;
}

static int accelerated_traverse(Accelerated *self, visitproc visit, void *arg) {
    Py_VISIT(self->fallback);
    Py_VISIT(self->context);
    Py_VISIT(self->attributes);
    return 0;
}

static void accelerated_dealloc(Accelerated *self) {
    PyObject_GC_UnTrack(self);
    Py_XDECREF(self->fallback);
    Py_XDECREF(self->context);
    Py_XDECREF(self->attributes);
    Py_TYPE(self)->tp_free(self);
}

/* Pickles by name, as a function does. */
static PyObject *accelerated_reduce(Accelerated *self, PyObject *unused) {
    return PyUnicode_FromString(self->codec->name);
}

static PyObject *accelerated_context(Accelerated *self, void *closure) {
    return Py_NewRef(self->context);
}

PyTypeObject AcceleratedType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "kvorum.native._native.Accelerated",
    .tp_basicsize = sizeof(Accelerated),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC | Py_TPFLAGS_HAVE_VECTORCALL,
    .tp_new = accelerated_new,
    .tp_dealloc = (destructor)accelerated_dealloc,
    .tp_traverse = (traverseproc)accelerated_traverse,
    .tp_call = PyVectorcall_Call,
    .tp_vectorcall_offset = offsetof(Accelerated, call),
    .tp_dictoffset = offsetof(Accelerated, attributes),
    .tp_methods = (PyMethodDef[]){
        {"__reduce__", METHOD(accelerated_reduce), METH_NOARGS, NULL},
        {0},
    },
    .tp_getset = (PyGetSetDef[]){
        {"__dict__", PyObject_GenericGetDict, NULL, NULL, NULL},
        {"context", (getter)accelerated_context, NULL, NULL, NULL},
        {0},
    },
};
